// UltraKV's kernels. After a change, run gpu/kernels/build.
//
// Decoding repeats the operations of cache/src/codec in the same order, without fused multiply-add, so its results are bit-equal.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;

#define INLINE static __device__ __forceinline__
// Short loops keep the PTX readable.
#define EACH(i, first, end, step) _Pragma("unroll 1") for (u32 i = (first); i < (end); i += (step))
// Shares a loop among the threads of a block.
#define SHARE(i, end) EACH(i, threadIdx.x, end, blockDim.x)

struct Move {
    const u8 *from;
    u8 *to;
    unsigned long long bytes;
};

// Gather and scatter: block `i` copies piece `i`.
extern "C" __global__ void move_pieces(const Move *moves) {
    const Move move = moves[blockIdx.x];
    const u32 bytes = move.bytes;
    if ((((size_t)move.from | (size_t)move.to | bytes) & 15) == 0) {
        SHARE(i, bytes / 16) ((uint4 *)move.to)[i] = ((const uint4 *)move.from)[i];
    } else {
        SHARE(i, bytes) move.to[i] = move.from[i];
    }
}

// The first are `Dtype::code`; the second are chosen in gpu/src/codec.rs.
enum { F32 = 1, F16 = 2, BF16 = 3 };
enum { INT8_KEYS, INT8_VALUES, FP8_KEYS, FP8_VALUES };

// The packed buffer starts with one row a tile.
struct Row {
    u32 offset;  // Of the tile in the packed buffer.
    u32 scheme;
};

const u32 MAGNITUDE = 0x7fffffff, SEGMENT_TOKENS = 128;

INLINE u32 bits(float value) { return __float_as_uint(value); }
INLINE float number(u32 bits) { return __uint_as_float(bits); }

INLINE float from_half(u32 code) {
    const u32 size = code & 0x7fff;
    const float value = size < 0x400 ? (number(0x4b000000 | size) - 8388608.0f) * 0x1p-24f : number((size << 13) + (112 << 23));
    return number(bits(value) | (code & 0x8000) << 16);
}

INLINE u32 to_half(float value) {
    const u32 size = min(bits(value) & MAGNITUDE, 0x477fe000u);
    const u32 code = size < 0x38800000 ? bits(number(size) + 0.5f) - 0x3f000000 : (size - (112 << 23) + 0xfff + (size >> 13 & 1)) >> 13;
    return code | (bits(value) >> 16 & 0x8000);
}

INLINE float from_fp8(u32 code) {
    const u32 size = code & 0x7f;
    const float value = size < 8 ? (number(0x4b000000 | size) - 8388608.0f) * 0x1p-9f : number((size << 20) + (120 << 23));
    return number(bits(value) | (code & 0x80) << 24);
}

// One head of one layer's K or V, without its exact tokens.
struct Tile {
    u8 *numbers;
    u8 *body;  // After the tag and the unit.
    u32 scheme, dtype, tokens, dims;
    float unit;

    __device__ void store(u32 i, float value) const {
        if (dtype == F32) ((float *)numbers)[i] = value;
        else ((u16 *)numbers)[i] = dtype == F16 ? to_half(value) : (bits(value) + 0x8000) >> 16;
    }

    // Scales are binary16 multiples of the unit, and not aligned.
    __device__ float scale(const u8 *at) const { return from_half(at[0] | at[1] << 8) * unit; }

    __device__ u32 segments() const { return scheme == INT8_KEYS ? (tokens + SEGMENT_TOKENS - 1) / SEGMENT_TOKENS : 1; }
};

// The tokens of a tile that share a table of zero points (or means) and scales.
struct Segment {
    u32 first, tokens;
    u8 *zeros, *scales, *codes;

    __device__ Segment(const Tile &tile, u32 index) {
        first = tile.tokens * index / tile.segments();
        tokens = tile.tokens * (index + 1) / tile.segments() - first;
        zeros = tile.body + (index * 4 + first) * tile.dims;
        scales = zeros + 2 * (tile.scheme == FP8_VALUES ? 0 : tile.scheme == INT8_VALUES ? tokens : tile.dims);
        codes = scales + 2 * (tile.scheme == INT8_KEYS ? tile.dims : tokens);
    }
};

// Finds the tile of this block, and copies its exact tokens.
INLINE Tile open_tile(u8 *packed, u8 *plain, u32 dtype, u32 tokens, u32 exact, u32 dims) {
    const Row *row = (const Row *)packed + blockIdx.x;
    const u32 token_bytes = dims * (dtype == F32 ? 4 : 2), exact_bytes = exact * token_bytes;
    packed += row->offset;
    plain += blockIdx.x * tokens * token_bytes;
    if (blockIdx.y == 0) SHARE(i, exact_bytes) plain[i] = packed[i];
    return {plain + exact_bytes, packed + exact_bytes + 2, row->scheme, dtype, tokens - exact, dims, 0.0f};
}

// Column `x` of the grid decodes tile `x`. The host has checked tags and units.
extern "C" __global__ void decode(u8 *packed, u8 *plain, u32 dtype, u32 tokens, u32 exact, u32 dims) {
    Tile tile = open_tile(packed, plain, dtype, tokens, exact, dims);
    tile.unit = number(tile.body[-1] << 23);
    EACH(index, 0, tile.segments(), 1) {
        const Segment segment(tile, index);
        EACH(i, blockIdx.y * blockDim.x + threadIdx.x, segment.tokens * dims, gridDim.y * blockDim.x) {
            const u32 token = i / dims, dim = i - token * dims, code = segment.codes[i];
            const float zero = tile.scheme == FP8_VALUES ? 0.0f : tile.scale(segment.zeros + 2 * (tile.scheme == INT8_VALUES ? token : dim));
            const float scale = tile.scale(segment.scales + 2 * (tile.scheme == INT8_KEYS ? dim : token));
            tile.store(segment.first * dims + i, (tile.scheme >= FP8_KEYS ? from_fp8(code) : (float)code) * scale + zero);
        }
    }
}
