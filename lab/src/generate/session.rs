//! One generated session: its requests, and whether and when it continues.

use crate::generate::rng::{TraceRng, millis, zipf};
use crate::replay::whole;
use crate::trace::Trace;

/// The traffic kind of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Chat,
    Agent,
    Template,
    Document,
    Scan,
}

/// Texts that sessions start with, and how popular each is.
struct Texts {
    blocks: Vec<Vec<u32>>,
    weights: Vec<f64>,
}

impl Texts {
    /// Generates `count` texts of about `tokens` tokens, each after the common prefix `front`. `skew` shapes their popularity.
    fn new(
        count: usize,
        skew: f64,
        tokens: f64,
        front: &[u32],
        rng: &mut TraceRng,
        trace: &mut Trace,
    ) -> Self {
        let block_tokens = f64::from(trace.block_tokens);
        let mut text = || {
            let own = whole(rng.log_normal(tokens, 0.6) / block_tokens);
            let mut blocks = front.to_vec();
            blocks.extend((0..own).map(|_| trace.add_block()));
            blocks
        };
        Self {
            blocks: (0..count).map(|_| text()).collect(),
            weights: zipf(count, skew),
        }
    }

    fn pick(&self, rng: &mut TraceRng) -> Vec<u32> {
        let at = rng.weighted(&self.weights);
        self.blocks.get(at).cloned().unwrap_or_default()
    }
}

/// The texts that a trace's sessions share, and the parameters drawn for its seed.
pub(super) struct Shared {
    prompts: Texts,
    tools: Texts,
    templates: Texts,
    documents: Texts,
    think_ms: f64,
    step_ms: f64,
    steps: f64,
    turn_tokens: f64,
    continues: f64,
}

impl Shared {
    pub(super) fn new(rng: &mut TraceRng, trace: &mut Trace) -> Self {
        let count = |rng: &mut TraceRng, low, high| whole(rng.log_uniform(low, high));
        let prompt_count = count(rng, 1.0, 12.0);
        let prompt_tokens = rng.log_uniform(300.0, 3_000.0);
        let prompts = Texts::new(prompt_count, 1.0, prompt_tokens, &[], rng, trace);
        let tool_count = count(rng, 2.0, 12.0);
        let tool_tokens = rng.log_uniform(4_000.0, 14_000.0);
        let tools = Texts::new(tool_count, 0.8, tool_tokens, &[], rng, trace);
        let template_count = count(rng, 100.0, 1_500.0);
        let skew = rng.between(0.7, 1.1);
        let tokens = rng.log_uniform(1_000.0, 6_000.0);
        let templates = Texts::new(template_count, skew, tokens, &[], rng, trace);
        let document_count = count(rng, 200.0, 2_500.0);
        let skew = rng.between(0.6, 1.1);
        let tokens = rng.log_uniform(3_000.0, 16_000.0);
        let front = prompts.blocks.first().cloned().unwrap_or_default();
        let documents = Texts::new(document_count, skew, tokens, &front, rng, trace);
        Self {
            prompts,
            tools,
            templates,
            documents,
            think_ms: rng.log_uniform(40_000.0, 200_000.0),
            step_ms: rng.log_uniform(3_000.0, 20_000.0),
            steps: rng.between(6.0, 25.0),
            turn_tokens: rng.log_uniform(500.0, 2_500.0),
            continues: rng.between(0.2, 0.6),
        }
    }
}

/// One simulated client session, whose requests extend one prompt.
pub(super) struct Session {
    kind: Kind,
    /// The numbers of the session's full blocks so far.
    blocks: Vec<u32>,
    /// The tokens in the session's last block, which is not full.
    open_tokens: f64,
    turns: u32,
    turns_max: u32,
    next_ms: f64,
    turn_tokens: f64,
    continues: f64,
}

impl Session {
    pub(super) fn new(kind: Kind, shared: &Shared, rng: &mut TraceRng, trace: &mut Trace) -> Self {
        let (blocks, first_tokens, turns_max, next_ms) = match kind {
            Kind::Chat => {
                let first = rng.log_normal(shared.turn_tokens * 2.0, 1.0);
                (shared.prompts.pick(rng), first, 30, shared.think_ms)
            }
            Kind::Agent => {
                let steps = whole(rng.exponential(shared.steps)) + 2;
                let steps = u32::try_from(steps).unwrap_or(u32::MAX).min(80);
                let first = rng.log_normal(shared.turn_tokens, 0.8);
                (shared.tools.pick(rng), first, steps, shared.step_ms)
            }
            Kind::Template => (
                shared.templates.pick(rng),
                rng.log_normal(600.0, 0.8),
                1,
                0.0,
            ),
            Kind::Document => {
                let turns = if rng.happens(0.3) { 3 } else { 1 };
                (
                    shared.documents.pick(rng),
                    rng.log_normal(250.0, 0.5),
                    turns,
                    shared.think_ms,
                )
            }
            Kind::Scan => (Vec::new(), rng.log_normal(20_000.0, 0.6), 1, 0.0),
        };
        let mut session = Self {
            kind,
            blocks,
            open_tokens: 0.0,
            turns: 1,
            turns_max,
            next_ms,
            turn_tokens: shared.turn_tokens,
            continues: shared.continues,
        };
        session.add(first_tokens, trace);
        session
    }

    /// Returns the chain of the current request. A partial last block gets a new id, because later tokens change its content.
    pub(super) fn request_chain(&self, trace: &mut Trace) -> Vec<u32> {
        let mut blocks = self.blocks.clone();
        if self.open_tokens >= 1.0 || blocks.is_empty() {
            blocks.push(trace.add_block());
        }
        blocks
    }

    /// Decides whether the session continues. If so, appends a reply and a new message, and returns the delay in milliseconds.
    pub(super) fn next_turn(&mut self, rng: &mut TraceRng, trace: &mut Trace) -> Option<u64> {
        let has_next_turn = match self.kind {
            // The more turns a chat has had, the more likely it is to continue.
            Kind::Chat => {
                let habit = 1.0 - 1.0 / (1.0 + 0.6 * f64::from(self.turns));
                rng.happens(
                    self.continues + (0.85 - self.continues) * (habit - 0.375).max(0.0) * 1.6,
                )
            }
            _ => self.turns < self.turns_max,
        };
        if !has_next_turn || self.turns >= self.turns_max {
            return None;
        }
        self.turns += 1;
        let tokens = match self.kind {
            Kind::Agent => rng.log_normal(900.0, 0.9),
            _ => rng.log_normal(self.turn_tokens, 0.8),
        };
        self.add(tokens, trace);
        // One tool in twenty takes minutes.
        let is_slow = self.kind == Kind::Agent && rng.happens(0.05);
        let median = if is_slow {
            40.0 * self.next_ms
        } else {
            self.next_ms
        };
        Some(millis(rng.log_normal(median, 0.9)))
    }

    fn add(&mut self, tokens: f64, trace: &mut Trace) {
        let block_tokens = f64::from(trace.block_tokens);
        self.open_tokens += tokens.min(200_000.0);
        while self.open_tokens >= block_tokens {
            self.open_tokens -= block_tokens;
            self.blocks.push(trace.add_block());
        }
    }
}
