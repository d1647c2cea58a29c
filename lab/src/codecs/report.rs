//! The codec lab's results, and their output as tables or JSON.

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use serde::Serialize;

use super::blocks::{Blocks, ReadBack};
use super::contracts::ContractResult;
use super::likelihood::{Comparison, Likelihood};
use super::profile::SampleShape;
use super::quality::Quality;
use super::reading::ReadSummary;
use super::speed::Speed;

/// Everything measured on one sample.
#[derive(Clone, Debug, Serialize)]
pub struct SampleReport {
    /// The sample's name: its synthetic profile, its model, or where its numbers came from.
    pub name: String,
    /// The sample's dimensions, counting the heads of all layers of a model.
    pub shape: SampleShape,
    /// The quality of each codec on the sample.
    pub rungs: Vec<Quality>,
    /// The sample's result under each contract, a limit on the attention error.
    pub contracts: Vec<ContractResult>,
    /// Prediction quality on the rest of the text; only for a sample from a model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<TextReport>,
    /// Speeds on a model's own blocks: memcpy, then one row per codec. Empty if speed was not measured.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub speeds: Vec<Speed>,
}

/// How well a model predicts the second half of a text from the first half's decoded blocks.
#[derive(Clone, Debug, Serialize)]
pub struct TextReport {
    /// The model and the token counts.
    #[serde(flatten)]
    pub facts: ReadSummary,
    /// Mean negative log-likelihood per token over the original keys and values, in nats.
    pub nll: f64,
    /// One row per codec, then one per contract, a limit on the attention error.
    pub rows: Vec<TextRow>,
}

/// How the blocks' codec was selected.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StoredAs {
    /// A fixed codec, by name.
    Rung(&'static str),
    /// The most compact codec that keeps the error of the attention output within this limit.
    Accepting(f32),
}

/// The size and prediction quality of one way to store the blocks.
#[derive(Clone, Debug, Serialize)]
pub struct TextRow {
    /// How the codec was selected.
    #[serde(flatten)]
    pub stored_as: StoredAs,
    /// The codec of each block, in order.
    pub blocks: Vec<&'static str>,
    /// The compression ratio: original bytes over stored bytes.
    pub ratio: f64,
    /// Stored bits per number.
    pub bits: f64,
    /// The effect on prediction quality.
    #[serde(flatten)]
    pub likelihood: Likelihood,
}

impl SampleReport {
    pub(super) fn codecs(&self) -> &[Quality] {
        &self.rungs
    }
}

impl TextReport {
    /// Creates a report without rows.
    pub const fn of(summary: ReadSummary) -> Self {
        Self {
            facts: summary,
            nll: 0.0,
            rows: Vec::new(),
        }
    }

    /// Adds the row for one way of storing `blocks`; `back` holds their decoded form.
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

/// The results of the codec lab, for all samples.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Tokens per block.
    pub block_tokens: usize,
    /// The element type of the keys and values.
    pub dtype: String,
    /// Seed of the synthetic samples.
    pub seed: u64,
    /// Instruction set of the kernels.
    pub instructions: &'static str,
    /// One report per sample.
    pub samples: Vec<SampleReport>,
    /// Speeds: memcpy, then one row per codec. Empty if speed was not measured.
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
    /// Formats the results as JSON.
    ///
    /// # Errors
    /// Never in practice: all fields are plain.
    pub fn json(&self) -> Result<String, serde_json::Error> {
        serde_json::to_string_pretty(self)
    }

    /// Formats the results as tables.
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
                codecs(sample.codecs())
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

    fn speeds_of(&self, suffix: &str, rows: &[Speed]) -> String {
        format!(
            "\none core, {} kernels{suffix}, GB/s of unencoded data\n{}\n",
            self.instructions,
            speeds(rows)
        )
    }
}

/// Formats the table of prediction quality.
fn prediction(report: &TextReport) -> String {
    let ReadSummary {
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

/// Formats the blocks' codecs in order, with runs merged: `1 planes, 9 int4`.
fn in_order(codecs: &[&str]) -> String {
    let runs: Vec<String> = codecs
        .chunk_by(|one, next| one == next)
        .map(|equal| {
            format!(
                "{} {}",
                equal.len(),
                equal.first().copied().unwrap_or_default()
            )
        })
        .collect();
    runs.join(", ")
}

fn codecs(rows: &[Quality]) -> Table {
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

fn contracts(rows: &[ContractResult]) -> Table {
    let mut table = table(&[
        "accepted", "ratio", "probed", "promised", "held out", "kept", "bound", "blocks",
    ]);
    for row in rows {
        let blocks: Vec<String> = row
            .rungs
            .iter()
            .map(|(codec, count)| format!("{count} {codec}"))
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
