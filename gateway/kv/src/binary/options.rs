//! The JSON options of a request about a chain.

#![warn(clippy::indexing_slicing)]

use std::time::Duration;

use serde::Deserialize;
use ultrakv_actors::Domain;
use ultrakv_cache::SALT_BYTES_MAX;
use ultrakv_cache::{BlockKind, BlockLayout, Dtype, LAYOUT_VERSION, Namespace};
use ultrakv_cluster::Tenant;
use ultrakv_cluster::prompt::{KEEP_MS_MAX, hash_parts};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::parse_json;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Chain, Kind, VERSION};

use super::parts;
use super::prompt::PromptOptions;
use super::region::Segment;
use crate::KvState;

pub(super) const PARTS_MAX: u8 = 16;
const MODEL_BYTES_MAX: usize = 1_024;
const SEGMENTS_MAX: usize = 512;
pub(super) const ATTACHMENTS_MAX: usize = 64;
pub(super) const ATTACHMENT_NAME_BYTES_MAX: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Options {
    model: String,
    salt: Option<String>,
    layout: Option<Layout>,
    tokens: Option<u32>,
    timeout_ms: Option<u64>,
    pub(super) ttl_ms: Option<u64>,
    pub(super) next_use_ms: Option<u32>,
    pub(super) prefetch: Option<bool>,
    pub(super) keep: Option<bool>,
    pub(super) start: Option<usize>,
    #[serde(default)]
    pub(super) segments: Vec<Segment>,
    #[serde(default)]
    pub(super) grouped: bool,
    #[serde(default)]
    pub(super) attachments: Vec<String>,
    pub(super) count_as: Option<String>,
    pub(super) user: Option<String>,
    parts: Option<u8>,
    #[serde(default)]
    pub(super) part: u8,
    pub(super) join: Option<u64>,
    #[serde(default)]
    pub(super) prompt: PromptOptions,
}

impl Options {
    /// Parses a request's options, and moves the keys of its tails into them.
    pub(super) fn take(chain: &mut Chain<'_>, version: u32, kind: Kind) -> Result<Self, Problem> {
        let mut options = Self::parse(chain.options, version, kind)?;
        if let Some(tails) = &mut options.prompt.tails {
            tails.take_keys(&mut chain.keys)?;
        }
        Ok(options)
    }

    fn parse(json: &[u8], version: u32, kind: Kind) -> Result<Self, Problem> {
        let options: Self = parse_json(json).map_err(|problem| invalid(problem.detail()))?;
        if !(1..=MODEL_BYTES_MAX).contains(&options.model.len()) {
            return Err(invalid(&format!(
                "model must be 1 to {MODEL_BYTES_MAX} bytes"
            )));
        }
        let mut salts = options.salt.iter().chain(&options.user);
        if salts.any(|salt| salt.len() > SALT_BYTES_MAX) {
            return Err(invalid(&format!(
                "salt and user must be at most {SALT_BYTES_MAX} bytes"
            )));
        }
        let has_handles = options.keep.is_some() || options.start.is_some();
        let shapes_load = options.grouped || !options.segments.is_empty();
        if version == VERSION && (has_handles || shapes_load || options.count_as.is_some()) {
            return Err(invalid(
                "keep, start, count_as, grouped and segments need version 2 of the protocol",
            ));
        }
        if options.segments.len() > if kind == Kind::Load { SEGMENTS_MAX } else { 0 } {
            return Err(invalid(&format!(
                "only LOAD takes segments, and at most {SEGMENTS_MAX}"
            )));
        }
        if options.prompt.keep_ms > Some(KEEP_MS_MAX) {
            return Err(invalid(
                "a prompt is kept for at most 24 hours after each use",
            ));
        }
        let names_max = match kind {
            _ if version == VERSION => 0,
            Kind::Locate => ATTACHMENTS_MAX,
            Kind::Expect if options.prompt.keep_ms.is_some() => ATTACHMENTS_MAX,
            Kind::Load | Kind::Store => 1,
            _ => 0,
        };
        let names = &options.attachments;
        if names.len() > names_max || names.iter().any(|it| it.len() > ATTACHMENT_NAME_BYTES_MAX) {
            return Err(invalid(&format!(
                "this request takes at most {names_max} attachments, with names of up to {ATTACHMENT_NAME_BYTES_MAX} bytes"
            )));
        }
        options.check_parts(version, kind)?;
        options.check_checkpoints(version, kind)?;
        Ok(options)
    }

    fn check_parts(&self, version: u32, kind: Kind) -> Result<(), Problem> {
        let parts_max = if version == VERSION { 1 } else { PARTS_MAX };
        if self.parts() > parts_max || self.part >= self.parts() {
            return Err(invalid(&format!(
                "parts must be 1 to {parts_max}, and part must be less than parts"
            )));
        }
        let stores_part = kind == Kind::Store && self.parts() > 1 && self.attachments.is_empty();
        if stores_part && self.join.is_none() {
            return Err(invalid("a STORE of one of several parts needs join"));
        }
        Ok(())
    }

    fn check_checkpoints(&self, version: u32, kind: Kind) -> Result<(), Problem> {
        let PromptOptions { spans, tails, .. } = &self.prompt;
        if !spans.is_empty() && (spans.len() != self.attachments.len() || spans.contains(&0)) {
            return Err(invalid("spans needs a positive number for each attachment"));
        }
        if tails.is_some() && (kind != Kind::Locate || version == VERSION) {
            return Err(invalid("only a LOCATE of version 2 takes tails"));
        }
        Ok(())
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout_ms.map_or(Duration::MAX, Duration::from_millis)
    }

    pub(super) fn parts(&self) -> u8 {
        self.parts.unwrap_or(1)
    }

    /// Whether the blocks are outputs of vLLM's multimodal encoder.
    pub(super) fn is_encoder_output(&self) -> bool {
        self.model.starts_with("vllm-encoder/")
    }

    /// The tokens of a block, if the client has given them.
    pub(super) fn tokens(&self) -> Option<u32> {
        self.layout.map(|layout| layout.tokens).or(self.tokens)
    }

    /// The domain and the namespace, a digest of the model and the layout, and the blocks' shape.
    pub(super) fn namespace(
        &self,
        state: &KvState,
        caller: &Caller,
        tenant: Option<&Tenant>,
    ) -> Result<(Domain, Namespace, u64, Option<Shape>), Problem> {
        let unsized_layout = || invalid("the layout has a dimension of 0, or its size overflows");
        let shape = self.layout.map(|it| it.shape().ok_or_else(unsized_layout));
        let shape = shape.transpose()?;
        let salt = self.salt.as_deref();
        let domain = match shape.as_ref().map(|shape| shape.stored.kind) {
            None | Some(BlockKind::Opaque) => {
                state.cluster.services().domain(&caller.service, salt)?
            }
            Some(BlockKind::Kv | BlockKind::Latent) => state
                .cluster
                .services()
                .numbers_domain(&caller.service, salt)?,
        };
        let encoded = shape.as_ref().map_or(&[][..], |shape| &shape.encoded);
        let encoded = &parts::encode_format(encoded, self.parts());
        let domain = tenant.map_or(domain, |tenant| tenant.charge(domain));
        let service = tenant.map_or(&caller.service, |tenant| &tenant.service);
        let user = self.user.as_ref();
        let user = user.and_then(|user| state.cluster.prompts().user_keys(service, user));
        let namespace = Namespace::new(&domain, &self.model, encoded).for_user(user);
        Ok((
            domain,
            namespace,
            hash_parts(&[self.model.as_bytes(), encoded]),
            shape,
        ))
    }
}

#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
struct Layout {
    dtype: Element,
    layers: u16,
    heads: u16,
    head_size: u16,
    tokens: u32,
    #[serde(default)]
    kind: Tensor,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Element {
    Float32,
    Float16,
    Bfloat16,
    Float8E4m3,
    Float8E5m2,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Tensor {
    #[default]
    Kv,
    Latent,
}

/// The storage layout, block size and key encoding that follow from the tensor layout that a client declares.
pub(super) struct Shape {
    /// The layout in which the cache stores the client's blocks.
    pub(super) stored: BlockLayout,
    pub(super) block_bytes: u64,
    /// The layout's encoding in keys. The format must never change.
    encoded: Vec<u8>,
}

impl Layout {
    fn shape(self) -> Option<Shape> {
        // An 8-bit element is sized as half of a 16-bit one, and stored as opaque bytes: its scales stay in the engine, so the
        // error of quantizing it again could not be bounded.
        let (dtype, fp8_format) = match self.dtype {
            Element::Float32 => (Dtype::F32, 0),
            Element::Float16 => (Dtype::F16, 0),
            Element::Bfloat16 => (Dtype::Bf16, 0),
            Element::Float8E4m3 => (Dtype::F16, 1),
            Element::Float8E5m2 => (Dtype::F16, 2),
        };
        let layout = BlockLayout {
            kind: match self.kind {
                Tensor::Kv => BlockKind::Kv,
                Tensor::Latent => BlockKind::Latent,
            },
            dtype,
            layers: self.layers,
            kv_heads: self.heads,
            head_size: self.head_size,
        };
        let bytes = layout
            .payload_bytes(self.tokens)
            .filter(|bytes| *bytes > 0)?;
        let (stored, block_bytes) = match fp8_format {
            0 => (layout, bytes),
            _ => (BlockLayout::OPAQUE, bytes / 2),
        };
        let parts: [&[u8]; 3] = [
            &[LAYOUT_VERSION, fp8_format],
            &layout.encode(),
            &self.tokens.to_le_bytes(),
        ];
        Some(Shape {
            stored,
            block_bytes,
            encoded: parts.concat(),
        })
    }
}

pub(super) fn invalid(detail: &str) -> Problem {
    Problem::bad_request("options_invalid", detail)
}
