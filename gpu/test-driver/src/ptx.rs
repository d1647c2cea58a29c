//! Parses the subset of PTX that UltraKV's kernels compile to, and refuses the rest.
//!
//! Every operand becomes a register: constants and parameters are registers with initial values.
//! A value is kept zero-extended to 64 bits.

#![expect(
    clippy::as_conversions,
    reason = "casts are the semantics of PTX's types"
)]

use std::collections::BTreeMap;

use crate::{Result, Status};

/// The PTX special registers, such as the thread index, which the interpreter puts first in every kernel's register file.
pub(crate) const SPECIAL: [&str; 6] = [
    "%tid.x",
    "%ntid.x",
    "%ctaid.x",
    "%ctaid.y",
    "%nctaid.x",
    "%nctaid.y",
];
/// What a register holds before it is written.
const UNDEFINED: u64 = 0xa5a5_a5a5;

type Function = fn(u64, u64, u64) -> u64;

#[derive(Clone, Copy)]
pub(crate) struct Access {
    /// The size of one element of a PTX load or store, in bytes.
    pub(crate) width: usize,
    pub(crate) lanes: usize,
    pub(crate) base: usize,
    pub(crate) offset: u64,
}

#[derive(Clone, Copy)]
pub(crate) enum Operation {
    Compute(Function),
    Load(Access),
    Store(Access),
    Branch(usize),
    Return,
}

pub(crate) struct Instruction {
    /// The instruction's guard, if any: a predicate register, and the value that it must have for the instruction to run.
    pub(crate) guard: Option<(usize, bool)>,
    pub(crate) operation: Operation,
    /// Operand registers in source order, excluding any address.
    pub(crate) operands: [usize; 4],
}

#[derive(Default)]
pub(crate) struct Kernel {
    pub(crate) name: String,
    /// The register and size of each parameter.
    pub(crate) parameters: Vec<(usize, usize)>,
    pub(crate) registers: Vec<u64>,
    pub(crate) code: Vec<Instruction>,
}

#[derive(Default)]
struct Parser<'a> {
    kernel: Kernel,
    names: BTreeMap<&'a str, usize>,
    labels: BTreeMap<&'a str, usize>,
}

fn refuse(line: &str) -> Status {
    Status::INVALID_PTX.because(&format!("unknown PTX: {line}"))
}

pub(crate) fn parse(text: &str) -> Result<Vec<Kernel>> {
    let mut parts = text.split(".visible .entry ");
    // Global variables are skipped here, and refused where they are used.
    let known = [".version ", ".target ", ".address_size 64", ".global "];
    let is_unknown = |line: &&str| !known.iter().any(|start| line.starts_with(start));
    if let Some(line) = lines(parts.next().unwrap_or_default()).find(is_unknown) {
        return Err(refuse(line));
    }
    parts.map(|part| Parser::default().entry(part)).collect()
}

fn lines(text: &str) -> impl Iterator<Item = &str> {
    let code = text.lines().filter_map(|line| line.split("//").next());
    code.map(|line| line.trim().trim_end_matches([';', ',']))
        .filter(|line| !line.is_empty())
}

impl<'a> Parser<'a> {
    fn entry(mut self, text: &'a str) -> Result<Kernel> {
        let (name, text) = text.split_once('(').ok_or_else(|| refuse(text))?;
        name.clone_into(&mut self.kernel.name);
        for name in SPECIAL {
            self.define(name, 0);
        }
        let mut instructions = Vec::new();
        for line in lines(text) {
            match *line.split_whitespace().collect::<Vec<_>>() {
                [")" | "{" | "}"] | [".reg", ..] | [".pragma", "\"nounroll\""] => {}
                [".param", size @ (".u32" | ".u64"), name] => {
                    let (register, size) =
                        (self.define(name, 0), if size == ".u32" { 4 } else { 8 });
                    self.kernel.parameters.push((register, size));
                }
                [label] if label.ends_with(':') => {
                    self.labels
                        .insert(label.trim_end_matches(':'), instructions.len());
                }
                _ => instructions.push(line),
            }
        }
        for line in instructions {
            let instruction = self.instruction(line).ok_or_else(|| refuse(line))?;
            self.kernel.code.push(instruction);
        }
        Ok(self.kernel)
    }

    fn define(&mut self, name: &'a str, value: u64) -> usize {
        let register = self.kernel.registers.len();
        self.kernel.registers.push(value);
        self.names.insert(name, register);
        register
    }

    fn operand(&mut self, token: &'a str) -> Option<usize> {
        if let Some(register) = self.names.get(token) {
            return Some(*register);
        }
        let is_register = ["%p", "%rs", "%rd", "%r", "%f"].iter().any(|prefix| {
            token
                .strip_prefix(prefix)
                .is_some_and(|number| number.parse::<u32>().is_ok())
        });
        let value = match token.strip_prefix("0f") {
            _ if is_register => UNDEFINED,
            Some(bits) => u64::from_str_radix(bits, 16).ok()?,
            None => token.parse::<i64>().ok()? as u64,
        };
        Some(self.define(token, value))
    }

    fn instruction(&mut self, line: &'a str) -> Option<Instruction> {
        let tokens = line.split([' ', '\t', ',', '{', '}']);
        let mut tokens = tokens.filter(|token| !token.is_empty()).peekable();
        let guard = match tokens.next_if(|token| token.starts_with('@')) {
            Some(token) => Some((
                self.operand(token.trim_start_matches(['@', '!']))?,
                !token.contains('!'),
            )),
            None => None,
        };
        let name = tokens.next()?;
        let mut address = None;
        let mut target = None;
        let mut operands = [0; 4];
        let mut slots = operands.iter_mut();
        for token in tokens {
            if token.starts_with('$') {
                target = Some(*self.labels.get(token)?);
            } else if token.starts_with('[') && !name.starts_with("ld.param.") {
                let inner = token.trim_matches(['[', ']']);
                let (base, offset) = inner.split_once('+').unwrap_or((inner, "0"));
                address = Some((self.operand(base)?, offset.parse::<i64>().ok()? as u64));
            } else {
                *slots.next()? = self.operand(token.trim_matches(['[', ']']))?;
            }
        }
        let operation = match (name, address) {
            ("bra" | "bra.uni", None) => Operation::Branch(target?),
            ("ret", None) => Operation::Return,
            (_, None) => Operation::Compute(integer(name).or(float(name)).or(comparison(name))?),
            (_, Some(address)) => access(name, address)?,
        };
        Some(Instruction {
            guard,
            operation,
            operands,
        })
    }
}

fn access(name: &str, (base, offset): (usize, u64)) -> Option<Operation> {
    let (name, element) = name.rsplit_once('.')?;
    let (name, lanes) = name.strip_suffix(".v4").map_or((name, 1), |name| (name, 4));
    let width = match element {
        "u8" => 1,
        "u16" => 2,
        "u32" | "f32" => 4,
        "u64" => 8,
        _ => return None,
    };
    let access = Access {
        width,
        lanes,
        base,
        offset,
    };
    match name {
        "ld" | "ld.global" => Some(Operation::Load(access)),
        "st" | "st.global" => Some(Operation::Store(access)),
        _ => None,
    }
}

/// The low 32 bits.
const fn low(value: u64) -> u64 {
    value as u32 as u64
}

const fn number(bits: u64) -> f32 {
    f32::from_bits(bits as u32)
}

const fn bits(number: f32) -> u64 {
    number.to_bits() as u64
}

fn integer(name: &str) -> Option<Function> {
    Some(match name {
        "mov.u64" | "ld.param.u64" | "cvta.to.global.u64" => |a, _, _| a,
        "mov.u32" | "mov.b32" | "mov.f32" | "ld.param.u32" => |a, _, _| low(a),
        "cvt.u32.u64" | "cvt.u64.u32" => |a, _, _| low(a),
        "mov.u16" | "cvt.u16.u32" | "cvt.u32.u16" => |a, _, _| a & 0xffff,
        "selp.b32" | "selp.f32" => |a, b, c| low(if c != 0 { a } else { b }),
        "add.s64" => |a, b, _| a.wrapping_add(b),
        "add.s32" => |a, b, _| low(a.wrapping_add(b)),
        "sub.s32" => |a, b, _| low(a.wrapping_sub(b)),
        "mul.lo.s32" => |a, b, _| low(a.wrapping_mul(b)),
        "mad.lo.s32" => |a, b, c| low(a.wrapping_mul(b).wrapping_add(c)),
        "mul.wide.u16" => |a, b, _| (a & 0xffff) * (b & 0xffff),
        "mul.wide.u32" => |a, b, _| low(a) * low(b),
        "div.u32" => |a, b, _| low(a).checked_div(low(b)).unwrap_or(UNDEFINED),
        "min.u32" => |a, b, _| low(a).min(low(b)),
        "and.b64" | "and.pred" => |a, b, _| a & b,
        "and.b32" => |a, b, _| low(a & b),
        "or.b64" | "or.pred" => |a, b, _| a | b,
        "or.b32" => |a, b, _| low(a | b),
        "shl.b32" => |a, b, _| low(a << low(b).min(32)),
        "shr.u32" => |a, b, _| low(a) >> low(b).min(32),
        _ => return None,
    })
}

fn float(name: &str) -> Option<Function> {
    Some(match name {
        "add.rn.f32" => |a, b, _| bits(number(a) + number(b)),
        "sub.rn.f32" => |a, b, _| bits(number(a) - number(b)),
        "mul.rn.f32" => |a, b, _| bits(number(a) * number(b)),
        "cvt.rn.f32.u16" => |a, _, _| bits(f32::from(a as u16)),
        _ => return None,
    })
}

fn comparison(name: &str) -> Option<Function> {
    Some(match name.strip_prefix("setp.")? {
        "eq.s64" => |a, b, _| u64::from(a == b),
        "eq.s32" => |a, b, _| u64::from(low(a) == low(b)),
        "ne.s32" => |a, b, _| u64::from(low(a) != low(b)),
        "lt.u32" => |a, b, _| u64::from(low(a) < low(b)),
        "gt.u32" => |a, b, _| u64::from(low(a) > low(b)),
        "ge.u32" => |a, b, _| u64::from(low(a) >= low(b)),
        _ => return None,
    })
}
