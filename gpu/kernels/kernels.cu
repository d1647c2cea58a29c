// UltraKV's kernels. After a change, run gpu/kernels/build.
//
// The codecs repeat the operations of cache/src/codec in the same order, without fused multiply-add, so their results are bit-equal.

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
    float error;  // Written by `encode`: the bound of the error, or -1 if the tile must be kept exactly.
};

const u32 MAGNITUDE = 0x7fffffff, SEGMENT_TOKENS = 128, CODED = 1;

INLINE u32 bits(float value) { return __float_as_uint(value); }
INLINE float number(u32 bits) { return __uint_as_float(bits); }

// Integers in the order of the numbers, with -0 below 0. The function is its own inverse.
INLINE int ordered(int bits) { return bits ^ (bits >> 31 & MAGNITUDE); }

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

// The nearest binary16 on one side of `value`: above for `side` 1, below for -1.
INLINE u32 half_beside(float value, int side) {
    const u32 code = to_half(value);
    if (side > 0 ? from_half(code) >= value : from_half(code) <= value) return code;
    const u32 next = ((code & 0x8000 ? code ^ 0x7fff : code) + side) & 0xffff;
    return next & 0x8000 ? next ^ 0x7fff : next;
}

INLINE float from_fp8(u32 code) {
    const u32 size = code & 0x7f;
    const float value = size < 8 ? (number(0x4b000000 | size) - 8388608.0f) * 0x1p-9f : number((size << 20) + (120 << 23));
    return number(bits(value) | (code & 0x80) << 24);
}

INLINE u32 to_fp8(float value) {
    const u32 size = bits(value) & MAGNITUDE;
    const u32 code = size < 0x3c800000 ? bits(number(size) + 16384.0f) : min((size - (120 << 23) + 0x7ffff + (size >> 20 & 1)) >> 20, 0x7eu);
    return (code & 0x7f) | (bits(value) >> 24 & 0x80);
}

// One head of one layer's K or V, without its exact tokens.
struct Tile {
    u8 *numbers;
    u8 *body;  // After the tag and the unit.
    u32 scheme, dtype, tokens, dims;
    float unit;

    __device__ float load(u32 i) const {
        if (dtype == F32) return ((const float *)numbers)[i];
        const u32 code = ((const u16 *)numbers)[i];
        return dtype == F16 ? from_half(code) : number(code << 16);
    }

    __device__ void store(u32 i, float value) const {
        if (dtype == F32) ((float *)numbers)[i] = value;
        else ((u16 *)numbers)[i] = dtype == F16 ? to_half(value) : (bits(value) + 0x8000) >> 16;
    }

    // Scales are binary16 multiples of the unit, and not aligned.
    __device__ float scale(const u8 *at) const { return from_half(at[0] | at[1] << 8) * unit; }

    __device__ float set_scale(u8 *at, u32 code) const {
        at[0] = code;
        at[1] = code >> 8;
        return from_half(code) * unit;
    }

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
INLINE Tile open_tile(u8 *packed, u8 *plain, u32 dtype, u32 tokens, u32 exact, u32 dims, bool packing) {
    const Row *row = (const Row *)packed + blockIdx.x;
    const u32 token_bytes = dims * (dtype == F32 ? 4 : 2), exact_bytes = exact * token_bytes;
    packed += row->offset;
    plain += blockIdx.x * tokens * token_bytes;
    if (blockIdx.y == 0) SHARE(i, exact_bytes) (packing ? packed : plain)[i] = (packing ? plain : packed)[i];
    return {plain + exact_bytes, packed + exact_bytes + 2, row->scheme, dtype, tokens - exact, dims, 0.0f};
}

// Column `x` of the grid decodes tile `x`. The host has checked tags and units.
extern "C" __global__ void decode(u8 *packed, u8 *plain, u32 dtype, u32 tokens, u32 exact, u32 dims) {
    Tile tile = open_tile(packed, plain, dtype, tokens, exact, dims, false);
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

// A thread takes a channel of keys, or a token of values. Returns its largest scale.
INLINE float encode_int8(const Tile &tile, float per_unit) {
    const bool keys = tile.scheme == INT8_KEYS;
    float widest = 0.0f;
    EACH(index, 0, tile.segments(), 1) {
        const Segment segment(tile, index);
        const u32 base = segment.first * tile.dims, step = keys ? tile.dims : 1;
        SHARE(line, keys ? tile.dims : segment.tokens) {
            const u32 first = keys ? line : line * tile.dims, end = keys ? segment.tokens * tile.dims : first + tile.dims;
            int low = MAGNITUDE, high = ~MAGNITUDE;
            EACH(i, first, end, step) {
                const int key = ordered(bits(tile.load(base + i)));
                low = min(low, key);
                high = max(high, key);
            }
            const float zero = tile.set_scale(segment.zeros + 2 * line, half_beside(number(ordered(low)) * per_unit, -1));
            const float span = (number(ordered(high)) - zero) * per_unit * (1.000001f / 255.0f);
            const float scale = tile.set_scale(segment.scales + 2 * line, half_beside(span, 1));
            const float inverse = scale > 0.0f ? 1.0f / scale : 0.0f;
            EACH(i, first, end, step) segment.codes[i] = bits((tile.load(base + i) - zero) * inverse + 12582912.0f);
            if (scale > widest) widest = scale;
        }
    }
    return widest;
}

// A thread takes a channel for its mean, then a token. Returns its largest scale.
INLINE float encode_fp8(const Tile &tile, float per_unit) {
    const bool keys = tile.scheme == FP8_KEYS;
    const Segment segment(tile, 0);
    SHARE(dim, keys ? tile.dims : 0) {
        float sum = 0.0f;
        EACH(i, dim, tile.tokens * tile.dims, tile.dims) sum += tile.load(i);
        tile.set_scale(segment.zeros + 2 * dim, to_half(sum * (per_unit / (float)tile.tokens)));
    }
    __syncthreads();
    float widest = 0.0f;
    SHARE(token, tile.tokens) {
        const auto centred = [&](u32 dim) { return tile.load(token * tile.dims + dim) - (keys ? tile.scale(segment.zeros + 2 * dim) : 0.0f); };
        u32 peak = 0;
        EACH(dim, 0, tile.dims, 1) peak = max(peak, bits(centred(dim)) & MAGNITUDE);
        const float scale = tile.set_scale(segment.scales + 2 * token, half_beside(number(peak) * per_unit * (1.000001f / 448.0f), 1));
        const float inverse = scale > 0.0f ? 1.0f / scale : 0.0f;
        EACH(dim, 0, tile.dims, 1) segment.codes[token * tile.dims + dim] = to_fp8(centred(dim) * inverse);
        if (scale > widest) widest = scale;
    }
    return widest;
}

// Block `x` encodes tile `x`.
extern "C" __global__ void encode(u8 *packed, u8 *plain, u32 dtype, u32 tokens, u32 exact, u32 dims) {
    __shared__ u32 largest_bits, widest_bits;
    Tile tile = open_tile(packed, plain, dtype, tokens, exact, dims, true);
    float *error = &((Row *)packed)[blockIdx.x].error;
    if (threadIdx.x == 0) largest_bits = widest_bits = 0;
    __syncthreads();
    u32 peak = 0;
    SHARE(i, tile.tokens * dims) peak = max(peak, bits(tile.load(i)) & MAGNITUDE);
    atomicMax(&largest_bits, peak);
    __syncthreads();

    // `from_half` reads infinities and NaN as numbers from 65536 up.
    const u32 exponent = largest_bits >> 23;
    if (largest_bits != 0 && (exponent < 27 || exponent > (dtype == F16 ? 142 : 227))) {
        if (threadIdx.x == 0) *error = -1.0f;
        return;
    }
    const bool fp8 = tile.scheme >= FP8_KEYS;
    const u32 unit = largest_bits == 0 ? 127 : exponent + 1 + fp8;
    tile.unit = number(unit << 23);
    const float per_unit = number((254 - unit) << 23);
    atomicMax(&widest_bits, bits(fp8 ? encode_fp8(tile, per_unit) : encode_int8(tile, per_unit)));
    __syncthreads();

    if (threadIdx.x != 0) return;
    tile.body[-2] = CODED;
    tile.body[-1] = unit;
    const float largest = number(largest_bits), widest = number(widest_bits), tiny = dtype == F16 ? 0x1p-25f : 0.0f;
    const float rounding = (dtype == F32 ? 0.0f : dtype == F16 ? 0x1p-11f : 0x1p-8f) * 1.01f + 2.0e-6f;
    *error = fp8 ? widest * 16.0f * 1.001f + (largest * 3.0f + widest) * rounding + tiny : widest * 0.501f + (largest + widest) * rounding + tiny;
}
