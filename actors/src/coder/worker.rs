//! Encodes or decodes one block, reusing its buffers from block to block. It only computes and never waits.

use bytes::Bytes;
use ultrakv_base::to_u64;
use ultrakv_cache::codec::{
    Chooser, Contract, DecodeError, Decoder, EncodeError, Encoded, Encoder, Evidence, Frame,
    FrameError, RawBlock,
};
use ultrakv_cache::{BlockHeader, BlockKey, BlockKind, Codec};

use super::encoding::{Encoding, Quality};
use crate::handle::BlockPut;
use crate::shard::LeasedBlock;

/// Leading tokens of a sequence that a lossy codec keeps exact, because they attract much of the attention.
///
/// # Source
/// Attention sinks (StreamingLLM, arXiv 2309.17453); kept exact by KVQuant (2401.18079).
const SINK_TOKENS: u16 = 4;

/// The slower lossless codec must save a page, or this percentage, over the faster one: it takes three times as long to decode.
const PLANES_SAVE_PERCENT_MIN: usize = 5;

/// Why a block got its codec.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The block's encoding setting allows only lossless codecs.
    Exact,
    /// A lossy codec was chosen because its worst-case error, for any query of ordinary norm, is within the accepted error.
    Bound,
    /// A lossy codec was chosen because its error on probe queries, plus a safety margin, is within the accepted error.
    Promise,
    /// The contract allows loss, but no lossy codec meets it or suits the block, so the block is exact.
    Contract,
    /// Encoding would not save a page, so the block stays raw.
    Pages,
    /// No coder thread became free in time, so the block stays raw.
    Busy,
    /// The block cannot be encoded, so it stays raw.
    Unfit,
}

impl Reason {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Exact => "exact",
            Self::Bound => "bound",
            Self::Promise => "promise",
            Self::Contract => "contract",
            Self::Pages => "pages",
            Self::Busy => "busy",
            Self::Unfit => "unfit",
        }
    }
}

/// The parameters for encoding one block.
#[derive(Clone, Copy, Debug)]
pub(super) struct EncodeRequest {
    pub(super) encoding: Encoding,
    /// The codec to start the search with, if similar blocks were encoded before.
    pub(super) begin: Option<Codec>,
    pub(super) page_bytes: u64,
}

impl EncodeRequest {
    fn pages(&self, payload: &[u8]) -> u64 {
        let bytes = to_u64(payload.len());
        bytes.div_ceil(self.page_bytes.max(1))
    }
}

/// The result of encoding a block.
#[derive(Debug)]
pub(super) struct Coded {
    pub(super) put: BlockPut,
    pub(super) reason: Reason,
    /// The codec that the search chose, whether or not it saved a page.
    pub(super) chosen_codec: Option<Codec>,
}

impl Coded {
    pub(super) const fn unchanged(put: BlockPut, reason: Reason) -> Self {
        Self {
            put,
            reason,
            chosen_codec: None,
        }
    }
}

/// Why a stored payload cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unreadable {
    /// The payload's bytes are not those that were stored under the block's key.
    #[error("the stored bytes do not match the checksum for this key")]
    Checksum,
    /// The block's header and the encoded frame in its payload disagree.
    #[error("the block's header and its frame disagree")]
    Disagree,
    /// The encoded frame in the block's payload is invalid.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The encoded data is damaged.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl Unreadable {
    pub(super) const fn code(&self) -> &'static str {
        match self {
            Self::Checksum => "block_checksum",
            Self::Disagree => "block_disagrees",
            Self::Frame(error) => error.code(),
            Self::Decode(error) => error.code(),
        }
    }
}

/// Encodes and decodes, one block at a time.
#[derive(Default)]
pub(super) struct Worker {
    chooser: Chooser,
    encoder: Encoder,
    decoder: Decoder,
    coded: Vec<u8>,
    faster: Vec<u8>,
}

impl Worker {
    /// Returns the smallest payload that the request allows, or the block unchanged.
    pub(super) fn encode(&mut self, request: &EncodeRequest, put: BlockPut) -> Coded {
        // A payload that does not match its header must not get a new, valid checksum.
        if !put.header.verify(&put.address.key, &put.payload) {
            return Coded::unchanged(put, Reason::Unfit);
        }
        let chosen = match request.encoding {
            Encoding::Raw | Encoding::Late(_) => return Coded::unchanged(put, Reason::Exact),
            Encoding::Exact { coarsest } => self.exact(request, coarsest, &put),
            Encoding::Lossy(quality) => self.lossy(request, quality, &put),
        };
        let (encoded, reason) = match chosen {
            Ok(chosen) => chosen,
            Err(error) => {
                tracing::debug!(%error, "encoding failed; storing the block unencoded");
                return Coded::unchanged(put, Reason::Unfit);
            }
        };
        let chosen_codec = Some(encoded.codec);
        if encoded.codec == Codec::Raw || request.pages(&self.coded) >= request.pages(&put.payload)
        {
            return Coded {
                chosen_codec,
                ..Coded::unchanged(put, Reason::Pages)
            };
        }
        let BlockHeader { layout, tokens, .. } = put.header;
        let key = &put.address.key;
        let header = BlockHeader::seal_encoded(layout, tokens, &encoded, key, &self.coded);
        if !header.is_consistent() {
            return Coded::unchanged(put, Reason::Unfit);
        }
        let put = BlockPut {
            header,
            payload: Bytes::copy_from_slice(&self.coded),
            ..put
        };
        Coded {
            put,
            reason,
            chosen_codec,
        }
    }

    fn exact(
        &mut self,
        request: &EncodeRequest,
        coarsest: Codec,
        put: &BlockPut,
    ) -> Result<(Encoded, Reason), EncodeError> {
        let block = RawBlock::new(put.header.layout, put.header.tokens, &put.payload);
        let only = match (put.header.layout.kind, coarsest) {
            (BlockKind::Opaque, _) => Some(Codec::Planes),
            (_, Codec::Exponent) => Some(Codec::Exponent),
            _ => request.begin,
        };
        // The hint may be `Raw` if similar blocks did not shrink; it holds until the next comparison.
        if let Some(codec) = only.filter(|codec| codec.is_exact()) {
            let encoded = self.encoder.encode(codec, &block, &mut self.coded)?;
            return Ok((encoded, Reason::Exact));
        }
        let faster = self
            .encoder
            .encode(Codec::Exponent, &block, &mut self.faster)?;
        let slower = self
            .encoder
            .encode(Codec::Planes, &block, &mut self.coded)?;
        let threshold = self.faster.len() * (100 - PLANES_SAVE_PERCENT_MIN) / 100;
        if self.coded.len() <= threshold || request.pages(&self.coded) < request.pages(&self.faster)
        {
            return Ok((slower, Reason::Exact));
        }
        std::mem::swap(&mut self.coded, &mut self.faster);
        Ok((faster, Reason::Exact))
    }

    fn lossy(
        &mut self,
        request: &EncodeRequest,
        quality: Quality,
        put: &BlockPut,
    ) -> Result<(Encoded, Reason), EncodeError> {
        let contract = quality.contract();
        let begin = request.begin.unwrap_or(contract.coarsest);
        let nearby = Contract {
            coarsest: begin.min(contract.coarsest),
            ..contract
        };
        let is_first = put.parent.is_none() && put.header.layout.kind != BlockKind::Opaque;
        let block = RawBlock {
            exact_tokens: if is_first { SINK_TOKENS } else { 0 },
            ..RawBlock::new(put.header.layout, put.header.tokens, &put.payload)
        };
        // Seeded by the key, so that the same block gets the same probes everywhere.
        let [a, b, c, d, e, f, g, h, ..] = *put.address.key.as_bytes();
        let seed = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        let mut choose = |contract| self.chooser.choose(&block, contract, seed, &mut self.coded);
        let mut chosen = choose(&nearby)?;
        // The block tolerates a coarser codec than its neighbours did, so search the whole range.
        if chosen.0.codec == begin && begin < contract.coarsest {
            chosen = choose(&contract)?;
        }
        let (encoded, Evidence { bound, .. }) = chosen;
        let reason = if encoded.codec.is_exact() {
            Reason::Contract
        } else if bound <= contract.output_error_max {
            Reason::Bound
        } else {
            Reason::Promise
        };
        Ok((encoded, reason))
    }

    /// Decodes a block, and returns its values with a header that is sealed over them.
    pub(super) fn decode(
        &mut self,
        key: &BlockKey,
        block: &LeasedBlock,
    ) -> Result<(BlockHeader, Vec<u8>), Unreadable> {
        let header = &block.header;
        if !header.verify(key, &block.payload) {
            return Err(Unreadable::Checksum);
        }
        let frame = Frame::parse(&block.payload)?;
        let from_frame = (frame.codec, frame.layout, frame.tokens, frame.error_max);
        if from_frame != (header.codec, header.layout, header.tokens, header.error_max) {
            return Err(Unreadable::Disagree);
        }
        let bytes = usize::try_from(frame.plain_bytes).map_err(|_| DecodeError::Output)?;
        let mut plain = vec![0; bytes];
        self.decoder.decode(&frame, &block.payload, &mut plain)?;
        let header = BlockHeader::seal_decoded(header, key, &plain);
        Ok((header, plain))
    }
}
