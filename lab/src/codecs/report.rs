//! The codec lab's results, and their output as tables or JSON.

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use serde::Serialize;

use super::blocks::{Blocks, ReadBack};
use super::contracts::Held;
use super::likelihood::{Comparison, Likelihood};
use super::profile::SampleShape;
use super::quality::Quality;
use super::reading::ReadFacts;
use super::speed::Speed;

/// Everything measured on one sample.
#[derive(Clone, Debug, Serialize)]
pub struct SampleReport {
    /// The profile, the model, or where the numbers came from.
    pub name: String,
    /// What was measured on; the heads of all layers of a model together.
    pub shape: SampleShape,
    /// A row a rung.
    pub rungs: Vec<Quality>,
    /// A row a contract.
    pub contracts: Vec<Held>,
    /// How a model predicts the rest of a text; only where one read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<TextReport>,
    /// memcpy, then a row a rung, on a model's own blocks; empty when speed was not asked for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub speeds: Vec<Speed>,
}

/// How a model predicts the second half of a text, over the first one's blocks as they came back from a cache.
#[derive(Clone, Debug, Serialize)]
pub struct TextReport {
    /// Which model read how much.
    #[serde(flatten)]
    pub facts: ReadFacts,
    /// What a token costs over keys and values as they were computed: its mean negative log-likelihood, in nats.
    pub nll: f64,
    /// A row a rung, then a row a contract.
    pub rows: Vec<TextRow>,
}

/// What blocks were stored as.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StoredAs {
    /// This rung was asked for.
    Rung(&'static str),
    /// The smallest that keeps a contract on this error of the attention output.
    Accepting(f32),
}

/// One way to store the blocks.
#[derive(Clone, Debug, Serialize)]
pub struct TextRow {
    /// What was asked for.
    #[serde(flatten)]
    pub stored_as: StoredAs,
    /// The rung that each block got, in order.
    pub blocks: Vec<&'static str>,
    /// Original bytes over stored bytes.
    pub ratio: f64,
    /// Stored bits a number.
    pub bits: f64,
    /// What it costs.
    #[serde(flatten)]
    pub likelihood: Likelihood,
}

impl TextReport {
    /// No rows yet.
    pub const fn of(facts: ReadFacts) -> Self {
        Self {
            facts,
            nll: 0.0,
            rows: Vec::new(),
        }
    }

    /// Adds what came of `blocks` that came `back` so.
    pub fn add(
        &mut self,
        stored_as: StoredAs,
        blocks: &Blocks,
        back: &ReadBack,
        comparison: &Comparison,
    ) {
        // The same in every row: each is compared with the same original.
        self.nll = comparison.nll();
        self.rows.push(TextRow {
            stored_as,
            blocks: back.rungs.clone(),
            ratio: blocks.ratio(back),
            bits: blocks.bits(back),
            likelihood: comparison.likelihood(),
        });
    }
}

/// Everything measured.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Tokens a block.
    pub block_tokens: usize,
    /// Element type.
    pub dtype: String,
    /// Seed of the synthetic samples.
    pub seed: u64,
    /// Instruction set of the kernels.
    pub instructions: &'static str,
    /// A sample each.
    pub samples: Vec<SampleReport>,
    /// memcpy, then a row a rung; empty when speed was not asked for.
    pub speeds: Vec<Speed>,
}

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::UTF8_FULL_CONDENSED)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn percent(share: f64) -> String {
    format!("{:.2} %", share * 100.0)
}

impl Report {
    /// The figures as JSON.
    ///
    /// # Errors
    /// Never in practice: all fields are plain.
    pub fn json(&self) -> Result<String, serde_json::Error> {
        serde_json::to_string_pretty(self)
    }

    /// The figures as tables.
    pub fn tables(&self) -> String {
        let mut text = format!(
            "{}, blocks of {} tokens, seed {}\n",
            self.dtype, self.block_tokens, self.seed
        );
        for sample in &self.samples {
            let SampleShape {
                heads,
                tokens,
                dims,
                queries,
            } = sample.shape;
            text += &format!(
                "\n{}: {heads} heads x {tokens} tokens x {dims} dimensions, {queries} queries per head\n{}\n",
                sample.name,
                rungs(&sample.rungs)
            );
            if !sample.contracts.is_empty() {
                text += &format!("{}\n", contracts(&sample.contracts));
            }
            if let Some(report) = &sample.text {
                text += &prediction(report);
            }
            if !sample.speeds.is_empty() {
                text += &self.speeds_of(&format!(", blocks of {}", sample.name), &sample.speeds);
            }
        }
        if !self.speeds.is_empty() {
            text += &self.speeds_of("", &self.speeds);
        }
        text
    }

    fn speeds_of(&self, whose: &str, rows: &[Speed]) -> String {
        format!(
            "\none core, {} kernels{whose}, GB/s of unencoded data\n{}\n",
            self.instructions,
            speeds(rows)
        )
    }
}

/// What a model says of the rest of its text.
fn prediction(report: &TextReport) -> String {
    let ReadFacts {
        text_tokens,
        read_tokens,
        stored_tokens,
        scored_tokens,
        ..
    } = report.facts;
    let mut table = table(&[
        "stored as",
        "ratio",
        "bits",
        "ΔNLL",
        "±",
        "flips",
        "KL",
        "blocks",
    ]);
    for row in &report.rows {
        let Likelihood {
            nll_delta,
            nll_delta_error,
            flips,
            divergence,
        } = row.likelihood;
        table.add_row([
            match row.stored_as {
                StoredAs::Rung(name) => name.to_owned(),
                StoredAs::Accepting(error) => format!("at most {}", percent(error.into())),
            },
            format!("{:.3}", row.ratio),
            format!("{:.2}", row.bits),
            format!("{nll_delta:+.4}"),
            format!("{nll_delta_error:.4}"),
            percent(flips),
            format!("{divergence:.1e}"),
            in_order(&row.blocks),
        ]);
    }
    format!(
        "{scored_tokens} tokens predicted over {stored_tokens} stored ones, {read_tokens} of the text's {text_tokens} read; \
         {:.4} nats per token with the original values; increase with stored ones:\n{table}\n",
        report.nll
    )
}

/// The rungs of blocks in their order, equal neighbours together: `1 planes, 9 int4`.
fn in_order(rungs: &[&str]) -> String {
    let told: Vec<String> = rungs
        .chunk_by(|one, next| one == next)
        .map(|equal| {
            format!(
                "{} {}",
                equal.len(),
                equal.first().copied().unwrap_or_default()
            )
        })
        .collect();
    told.join(", ")
}

fn rungs(rows: &[Quality]) -> Table {
    let mut table = table(&[
        "rung",
        "ratio",
        "bits",
        "output",
        "K only",
        "V only",
        "head p50",
        "p95",
        "max",
        "KL",
        "logit",
        "logit max",
        "top 1",
        "top 8",
        "element",
        "bound",
    ]);
    for row in rows {
        let [p50, p95, most] = row.heads;
        let error = if row.exact {
            "exact".to_owned()
        } else {
            percent(row.all.output)
        };
        table.add_row([
            row.codec.to_owned(),
            format!("{:.3}", row.ratio),
            format!("{:.2}", row.bits),
            error,
            percent(row.keys_only),
            percent(row.values_only),
            percent(p50),
            percent(p95),
            percent(most),
            format!("{:.1e}", row.all.divergence),
            format!("{:.3}", row.all.logit_rms),
            format!("{:.2}", row.all.logit_max),
            percent(row.all.top_one),
            percent(row.all.top_eight),
            format!("{:.3}", row.error_max),
            format!("{:.3}", row.error_bound),
        ]);
    }
    table
}

fn contracts(rows: &[Held]) -> Table {
    let mut table = table(&[
        "accepted", "ratio", "probed", "promised", "held out", "kept", "bound", "blocks",
    ]);
    for row in rows {
        let blocks: Vec<String> = row
            .rungs
            .iter()
            .map(|(rung, count)| format!("{count} {rung}"))
            .collect();
        table.add_row([
            percent(row.accepted.into()),
            format!("{:.3}", row.ratio),
            percent(row.probed),
            percent(row.promised),
            percent(row.held_out),
            if row.kept { "yes" } else { "NO" }.to_owned(),
            format!("{:.1e}", row.bound),
            blocks.join(", "),
        ]);
    }
    table
}

fn speeds(rows: &[Speed]) -> Table {
    let mut table = table(&[
        "rung",
        "encode",
        "of memcpy",
        "decode",
        "of memcpy",
        "check and decode",
    ]);
    let copy = rows.first().map_or(f64::NAN, |row| row.decode_gbs);
    for row in rows {
        table.add_row([
            row.codec.to_owned(),
            format!("{:.2}", row.encode_gbs),
            format!("{:.2}", row.encode_gbs / copy),
            format!("{:.2}", row.decode_gbs),
            format!("{:.2}", row.decode_gbs / copy),
            format!("{:.2}", row.checked_gbs),
        ]);
    }
    table
}
