//! Runs a kernel. The threads of a block run one after the other up to the next barrier, and every access is checked.

#![expect(
    clippy::indexing_slicing,
    reason = "the parser has allocated every register"
)]

use std::sync::Arc;

use crate::memory::Memory;
use crate::ptx::{Access, Kernel, Operation, SPECIAL};
use crate::{Result, Status, narrow, require};

/// Instructions that a thread may run between two barriers.
const INSTRUCTIONS_MAX: u32 = 1 << 28;

pub(crate) struct Launch {
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) arguments: Vec<u64>,
    pub(crate) grid: [u32; 2],
    pub(crate) threads: u32,
}

struct Thread {
    registers: Vec<u64>,
    next: usize,
    has_ended: bool,
}

struct Block<'a> {
    kernel: &'a Kernel,
    global: &'a mut Memory,
    shared: Vec<u8>,
}

impl Launch {
    pub(crate) fn run(&self, global: &mut Memory) -> Result {
        let mut registers = self.kernel.registers.clone();
        for ((register, _), value) in self.kernel.parameters.iter().zip(&self.arguments) {
            registers[*register] = *value;
        }
        let [columns, rows] = self.grid;
        for (x, y) in (0..columns).flat_map(|x| (0..rows).map(move |y| (x, y))) {
            let thread = |index| {
                let mut registers = registers.clone();
                let special = [index, self.threads, x, y, columns, rows].map(u64::from);
                registers[..SPECIAL.len()].copy_from_slice(&special);
                Thread {
                    registers,
                    next: 0,
                    has_ended: false,
                }
            };
            let mut threads: Vec<Thread> = (0..self.threads).map(thread).collect();
            // A missing barrier may show in only one of the two orders.
            if x % 2 == 1 {
                threads.reverse();
            }
            let mut block = Block {
                kernel: &self.kernel,
                global,
                shared: vec![0xa5; self.kernel.shared_bytes],
            };
            while !threads.is_empty() {
                threads
                    .iter_mut()
                    .try_for_each(|thread| block.run(thread))?;
                threads.retain(|thread| !thread.has_ended);
            }
        }
        Ok(())
    }
}

impl Block<'_> {
    fn run(&mut self, thread: &mut Thread) -> Result {
        let registers = &mut thread.registers;
        for _ in 0..INSTRUCTIONS_MAX {
            let instruction = self
                .kernel
                .code
                .get(thread.next)
                .ok_or(Status::LAUNCH_FAILED)?;
            thread.next += 1;
            if instruction
                .guard
                .is_some_and(|(predicate, wanted)| (registers[predicate] != 0) != wanted)
            {
                continue;
            }
            let [first, a, b, c] = instruction.operands;
            match instruction.operation {
                Operation::Compute(function) => {
                    registers[first] = function(registers[a], registers[b], registers[c]);
                }
                Operation::Load(access) => {
                    let addresses = addresses(access, registers)?;
                    for (address, register) in addresses.zip(instruction.operands) {
                        registers[register] = self.load(access, address)?;
                    }
                }
                Operation::Store(access) => {
                    let addresses = addresses(access, registers)?;
                    for (address, register) in addresses.zip(instruction.operands) {
                        self.store(access, address, registers[register])?;
                    }
                }
                Operation::AtomicMax(access) => {
                    for address in addresses(access, registers)? {
                        let old = self.load(access, address)?;
                        self.store(access, address, old.max(registers[a]))?;
                        registers[first] = old;
                    }
                }
                Operation::Branch(target) => thread.next = target,
                Operation::Barrier => return Ok(()),
                Operation::Return => {
                    thread.has_ended = true;
                    return Ok(());
                }
            }
        }
        Err(Status::LAUNCH_TIMEOUT)
    }

    fn shared(&mut self, address: u64, width: usize) -> Result<&mut [u8]> {
        let rest = self.shared.get_mut(narrow(address)..);
        rest.and_then(|rest| rest.get_mut(..width))
            .ok_or(Status::ILLEGAL_ADDRESS)
    }

    fn load(&mut self, access: Access, address: u64) -> Result<u64> {
        let mut word = [0; 8];
        let bytes = &mut word[..access.width];
        if access.is_shared {
            bytes.copy_from_slice(self.shared(address, access.width)?);
        } else {
            self.global.read(address, bytes)?;
        }
        Ok(u64::from_le_bytes(word))
    }

    fn store(&mut self, access: Access, address: u64, value: u64) -> Result {
        let bytes = &value.to_le_bytes()[..access.width];
        if access.is_shared {
            self.shared(address, access.width)?.copy_from_slice(bytes);
            return Ok(());
        }
        self.global.write(address, bytes)
    }
}

/// The address of each element. The whole access must be aligned to its size.
fn addresses(access: Access, registers: &[u64]) -> Result<impl Iterator<Item = u64> + use<>> {
    let start = registers[access.base].wrapping_add(access.offset);
    let is_aligned = narrow(start).is_multiple_of(access.width * access.lanes);
    require(is_aligned, Status::MISALIGNED_ADDRESS)?;
    Ok((start..u64::MAX).step_by(access.width).take(access.lanes))
}
