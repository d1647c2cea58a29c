//! Pitched copies between the host and a device.

use crate::{Result, Status, require, wide};

/// `CU_DEVICE_ATTRIBUTE_MAX_PITCH` of current GPUs.
const PITCH_MAX: usize = (1 << 31) - 1;
const HOST: u32 = 1;
const DEVICE: u32 = 2;

/// The source or the target of a `CUDA_MEMCPY2D`.
#[repr(C)]
struct Side {
    x: usize,
    y: usize,
    memory_type: u32,
    host: usize,
    device: u64,
    _array: usize,
    pitch: usize,
}

/// `CUDA_MEMCPY2D`.
#[repr(C)]
pub(crate) struct Rectangle {
    from: Side,
    to: Side,
    width: usize,
    height: usize,
}

/// A checked pitched copy whose rows are adjacent on the host.
#[derive(Clone, Copy)]
pub(crate) struct Rows {
    pub(crate) is_upload: bool,
    pub(crate) host: usize,
    pub(crate) device: u64,
    pub(crate) pitch: u64,
    pub(crate) width: usize,
    pub(crate) height: usize,
}

impl Rectangle {
    pub(crate) fn rows(&self) -> Result<Rows> {
        let is_upload = self.from.memory_type == HOST;
        let (host, device) = if is_upload {
            (&self.from, &self.to)
        } else {
            (&self.to, &self.from)
        };
        require(
            (host.memory_type, device.memory_type) == (HOST, DEVICE),
            Status::NOT_SUPPORTED,
        )?;
        require(
            [host.x, host.y, device.x, device.y] == [0; 4],
            Status::NOT_SUPPORTED,
        )?;
        require(
            host.pitch == self.width && self.height > 0,
            Status::NOT_SUPPORTED,
        )?;
        require(
            (self.width..=PITCH_MAX).contains(&device.pitch),
            Status::INVALID_VALUE,
        )?;
        Ok(Rows {
            is_upload,
            host: host.host,
            device: device.device,
            pitch: wide(device.pitch),
            width: self.width,
            height: self.height,
        })
    }
}

impl Rows {
    pub(crate) const fn bytes(&self) -> usize {
        self.width * self.height
    }

    /// The bytes on the device from the first row's start to the last row's end.
    pub(crate) fn device_span(&self) -> u64 {
        wide(self.height - 1) * self.pitch + wide(self.width)
    }

    pub(crate) fn device_addresses(self) -> impl Iterator<Item = u64> {
        (0..wide(self.height)).map(move |row| self.device + row * self.pitch)
    }
}
