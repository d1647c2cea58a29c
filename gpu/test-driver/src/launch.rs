//! Runs a kernel. The threads of a block run one after the other, and every access is checked.

// Indices are in range: the parser has allocated every register.

use std::sync::Arc;

use crate::memory::Memory;
use crate::ptx::{Access, Kernel, Operation, SPECIAL};
use crate::{Result, Status, narrow, require};

/// The most PTX instructions that one simulated GPU thread may run.
const INSTRUCTIONS_MAX: u32 = 1 << 28;

pub(crate) struct Launch {
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) arguments: Vec<u64>,
    pub(crate) grid: [u32; 2],
    pub(crate) threads: u32,
}

impl Launch {
    pub(crate) fn run(&self, memory: &mut Memory) -> Result {
        let mut initial = self.kernel.registers.clone();
        for ((register, _), value) in self.kernel.parameters.iter().zip(&self.arguments) {
            initial[*register] = *value;
        }
        let [columns, rows] = self.grid;
        for (x, y) in (0..columns).flat_map(|x| (0..rows).map(move |y| (x, y))) {
            for index in 0..self.threads {
                let mut registers = initial.clone();
                let special = [index, self.threads, x, y, columns, rows].map(u64::from);
                registers[..SPECIAL.len()].copy_from_slice(&special);
                run_thread(&self.kernel, &mut registers, memory)?;
            }
        }
        Ok(())
    }
}

fn run_thread(kernel: &Kernel, registers: &mut [u64], memory: &mut Memory) -> Result {
    let mut next = 0;
    for _ in 0..INSTRUCTIONS_MAX {
        let instruction = kernel.code.get(next).ok_or(Status::LAUNCH_FAILED)?;
        next += 1;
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
                for (address, register) in addresses(access, registers)?.zip(instruction.operands) {
                    let mut word = [0; 8];
                    memory.read(address, &mut word[..access.width])?;
                    registers[register] = u64::from_le_bytes(word);
                }
            }
            Operation::Store(access) => {
                for (address, register) in addresses(access, registers)?.zip(instruction.operands) {
                    memory.write(address, &registers[register].to_le_bytes()[..access.width])?;
                }
            }
            Operation::Branch(target) => next = target,
            Operation::Return => return Ok(()),
        }
    }
    Err(Status::LAUNCH_TIMEOUT)
}

/// Returns the address of each element of a PTX load or store. Fails unless the whole access is aligned to its size.
fn addresses(access: Access, registers: &[u64]) -> Result<impl Iterator<Item = u64> + use<>> {
    let start = registers[access.base].wrapping_add(access.offset);
    let is_aligned = narrow(start).is_multiple_of(access.width * access.lanes);
    require(is_aligned, Status::MISALIGNED_ADDRESS)?;
    Ok((start..u64::MAX).step_by(access.width).take(access.lanes))
}
