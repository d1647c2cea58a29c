//! Version 2 of GPU pages, in which an engine registers them in steps and passes file descriptors in place of handles.

use bytes::Buf as _;

use super::{GPU_TENSORS_MAX, GpuPages, Malformed, array, count, parse_tensors};

/// The latest version of GPU pages.
pub const GPU_PAGES_VERSION: u16 = 2;

/// The body of a `REGISTER` that begins with region 0, which no other form allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GpuStep {
    /// An engine is about to size its cache on a GPU.
    Open {
        /// The GPU's UUID.
        gpu: [u8; 16],
    },
    /// The attached descriptor is the connection's next allocation.
    Map {
        /// The GPU's UUID.
        gpu: [u8; 16],
        /// The size of the allocation.
        bytes: u64,
    },
    /// The pages in those allocations. They have no handles.
    Pages(GpuPages),
    /// An engine that has sized its cache says how much of the free memory it has yet to use.
    Leave {
        /// The GPU's UUID.
        gpu: [u8; 16],
        /// The memory that the node must not take.
        bytes: u64,
    },
}

impl GpuStep {
    /// Parses the body of a `REGISTER`; `None` if it has another form.
    ///
    /// # Errors
    /// For an unknown step, for counts or sizes out of range, and for a body of another length.
    pub fn parse(body: &[u8]) -> Result<Option<Self>, Malformed> {
        let Some(mut body @ [_, ..]) = body.strip_prefix(&[0; size_of::<u32>()]) else {
            return Ok(None);
        };
        let body = &mut body;
        let version = body.try_get_u16_le()?;
        let number = body.try_get_u16_le()?;
        let gpu = array(body)?;
        let step = match (version, number) {
            (GPU_PAGES_VERSION, 1) => Self::Open { gpu },
            (GPU_PAGES_VERSION, 2) => Self::Map {
                gpu,
                bytes: body.try_get_u64_le()?,
            },
            (GPU_PAGES_VERSION, 3) => Self::Pages(parse_pages(gpu, body)?),
            (GPU_PAGES_VERSION, 4) => Self::Leave {
                gpu,
                bytes: body.try_get_u64_le()?,
            },
            _ => return Err(Malformed::GpuStep),
        };
        if !body.is_empty() {
            return Err(Malformed::Length);
        }
        Ok(Some(step))
    }
}

fn parse_pages(gpu: [u8; 16], body: &mut &[u8]) -> Result<GpuPages, Malformed> {
    let region = body.try_get_u32_le()?;
    let page_count = body.try_get_u32_le()?;
    let tensor_count = count(body)?;
    if region == 0 || page_count == 0 || !(1..=GPU_TENSORS_MAX).contains(&tensor_count) {
        return Err(Malformed::GpuPages);
    }
    let tensors = parse_tensors(body, tensor_count)?;
    Ok(GpuPages {
        region,
        gpu,
        page_count,
        handles: Vec::new(),
        tensors,
    })
}

#[cfg(test)]
mod tests {
    use super::super::{GpuTensor, Kind, parse_head};
    use super::*;

    #[test]
    fn reads_the_golden_frames_and_nothing_shorter_or_longer() {
        let gpu = std::array::from_fn(|at| u8::try_from(at).unwrap());
        let tensors = vec![GpuTensor {
            handle: 0,
            offset: 4_096,
            page_bytes: 1_024,
            page_stride: 2_048,
        }];
        let pages = GpuPages {
            region: 7,
            gpu,
            page_count: 16,
            handles: Vec::new(),
            tensors,
        };
        let golden = [
            include_bytes!("../client-gpu-pages-v2.bin").as_slice(),
            include_bytes!("../client-gpu-leave-v2.bin"),
        ]
        .concat();
        let mut frames = golden.as_slice();
        for step in [
            GpuStep::Open { gpu },
            GpuStep::Map {
                gpu,
                bytes: 2 << 20,
            },
            GpuStep::Pages(pages),
            GpuStep::Leave {
                gpu,
                bytes: 1 << 30,
            },
        ] {
            let (kind, length) = parse_head(array(&mut frames).unwrap()).unwrap();
            let body = frames.split_off(..length).unwrap();
            assert_eq!(
                (kind, GpuStep::parse(body)),
                (Kind::Register, Ok(Some(step)))
            );
            assert!((5..length).all(|cut| GpuStep::parse(&body[..cut]).is_err()));
            assert_eq!(
                GpuStep::parse(&[body, &[0]].concat()),
                Err(Malformed::Length)
            );
            assert_eq!(
                GpuStep::parse(&[&[0, 0, 0, 0, 3], &body[5..]].concat()),
                Err(Malformed::GpuStep)
            );
        }
        assert!(frames.is_empty());
    }
}
