//! The `lab codecs` command: its arguments and the sequence of measurements. Printing and exiting are left to the caller.

use std::fs;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use ultrakv_cache::codec::{Contract, Isa};
use ultrakv_cache::{Codec, Dtype};
use ultrakv_model::{Engine, EngineOptions, ModelSource};

use super::blocks::{Blocks, ReadBack, round};
use super::error::CodecsError;
use super::profile::{Profile, Sample, SampleShape};
use super::reading::{ReadLimits, Reading};
use super::report::{Report, SampleReport, StoredAs, TextReport};
use super::speed::Speed;
use super::{contracts, dump, picture, quality, speed, text};
use crate::form::Form;

/// Tokens of the sample on which speed is measured. It has only a few blocks, as when they are moved one after another, so that
/// memory bandwidth is not measured instead.
const SPEED_TOKENS: usize = 512;
/// Bytes of a model's own blocks on which speed is measured: the size of the synthetic speed sample in bf16.
const SPEED_BYTES: usize = 2 << 20;

/// Measures each codec's attention output error, compression ratio and speed, and checks that quality contracts hold. With a
/// model, also measures how much worse it predicts a text.
#[derive(Args, Clone, Debug)]
pub struct CodecsArgs {
    /// Synthetic profiles to measure; all by default.
    #[arg(long, value_enum)]
    pub profile: Vec<Profile>,
    /// A folder with real keys, values and queries instead (see docs/reference/formats.md); may be given more than once.
    #[arg(long)]
    pub dump: Vec<PathBuf>,
    /// A model folder in the Hugging Face layout, or a model's name on the hub (Llama, Mistral, Qwen): also measures the model's
    /// keys and values, and how much worse it predicts the rest of a text from blocks stored with each codec.
    #[arg(long, value_name = "MODEL", group = "reader")]
    pub model: Option<PathBuf>,
    /// Like --model, but with the built-in model, which needs no download.
    #[arg(long, group = "reader")]
    pub built_in: bool,
    /// The text that the model reads; by default, a story in two languages and a program.
    #[arg(long, value_name = "FILE", requires = "reader")]
    pub text: Option<PathBuf>,
    /// The maximum number of tokens to read from the text, capped at the model's context length.
    #[arg(
        long,
        value_name = "COUNT",
        requires = "reader",
        default_value_t = 4096
    )]
    pub text_tokens: usize,
    /// Codecs to measure, by name; all by default.
    #[arg(long, value_parser = codec_of)]
    pub codec: Vec<Codec>,
    /// Element type of the blocks.
    #[arg(long, value_enum, default_value = "bf16")]
    pub dtype: Element,
    /// Tokens per block.
    #[arg(long, default_value_t = 64)]
    pub block_tokens: usize,
    /// Tokens of a synthetic sequence.
    #[arg(long, default_value_t = 2048)]
    pub tokens: usize,
    /// K/V heads of a synthetic layer.
    #[arg(long, default_value_t = 8)]
    pub heads: usize,
    /// Dimensions per head; a multiple of 4.
    #[arg(long, default_value_t = 128)]
    pub dims: usize,
    /// Queries per head.
    #[arg(long, default_value_t = 256)]
    pub queries: usize,
    /// Seed of the synthetic samples and of the contracts' probes.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Quality contracts to test, each as the accepted attention output error in percent.
    #[arg(long, value_delimiter = ',', default_value = "1,5,15,25", value_parser = percent_of)]
    pub contract: Vec<f32>,
    /// Rounds of the speed measurement; 0 skips it.
    #[arg(long, default_value_t = 25)]
    pub rounds: usize,
    /// Use the portable kernels, whatever the CPU supports.
    #[arg(long)]
    pub portable: bool,
    /// The output format.
    #[arg(short = 'o', long, alias = "output", value_enum, default_value_t)]
    pub format: Form,
    /// Plot error against size in this SVG file.
    #[arg(long, value_name = "FILE", value_parser = crate::form::svg_file)]
    pub picture: Option<PathBuf>,
}

/// Element types by name.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Element {
    /// bfloat16.
    Bf16,
    /// IEEE 754 half precision.
    F16,
    /// IEEE 754 single precision.
    F32,
}

impl Element {
    const fn dtype(self) -> Dtype {
        match self {
            Self::Bf16 => Dtype::Bf16,
            Self::F16 => Dtype::F16,
            Self::F32 => Dtype::F32,
        }
    }
}

fn codec_of(name: &str) -> Result<Codec, String> {
    let found = Codec::ALL.into_iter().find(|codec| codec.name() == name);
    found.ok_or_else(|| {
        format!(
            "unknown codec; choose one of {}",
            Codec::ALL.map(Codec::name).join(", ")
        )
    })
}

fn percent_of(typed: &str) -> Result<f32, &'static str> {
    let percent = typed.parse().ok();
    let percent = percent.filter(|percent| (0.0..=100.0).contains(percent));
    percent.ok_or("expected a number from 0 to 100")
}

/// Runs the requested measurements, and returns the text to print. `progress` is called before each stage.
///
/// # Errors
/// [`CodecsError`] for invalid arguments, and files that cannot be read or written.
pub fn run(args: &CodecsArgs, progress: &mut dyn FnMut(&str)) -> Result<String, CodecsError> {
    let shape = SampleShape {
        heads: args.heads,
        tokens: args.tokens,
        dims: args.dims,
        queries: args.queries,
    };
    if shape.numbers().is_none() || args.block_tokens == 0 || !shape.dims.is_multiple_of(4) {
        return Err(CodecsError::Shape);
    }
    let codecs = match args.codec.as_slice() {
        [] => Codec::ALL.to_vec(),
        some => some.to_vec(),
    };
    let isa = if args.portable {
        Isa::PORTABLE
    } else {
        Isa::detect()
    };
    // Done first, so that a wrong folder or a short text is reported at once.
    let reading = read(args, progress)?;
    let mut report = Report {
        block_tokens: args.block_tokens,
        dtype: args.dtype.dtype().to_string(),
        seed: args.seed,
        instructions: isa.name(),
        samples: Vec::new(),
        speeds: Vec::new(),
    };
    for (name, sample) in &samples(args, shape, progress)? {
        let blocks = Blocks::cut(sample, args.dtype.dtype(), args.block_tokens)?;
        let subject = Subject {
            name,
            sample,
            blocks: &blocks,
            reading: None,
        };
        report
            .samples
            .push(subject.measure(args, &codecs, progress)?);
    }
    if let Some(reading) = &reading {
        let measured = measure_reading(args, &codecs, isa, reading, progress)?;
        report.samples.push(measured);
    }
    if args.rounds > 0 {
        progress("measuring speed");
        report.speeds = synthetic_speeds(args, shape, &codecs, isa)?;
    }
    if let Some(path) = &args.picture {
        let svg = picture::draw(&report)?;
        fs::write(path, svg).map_err(|source| CodecsError::Write {
            path: path.clone(),
            source,
        })?;
    }
    Ok(match args.format {
        Form::Table => report.tables(),
        Form::Json => report.json()?,
    })
}

/// Runs the model on the text; returns `None` if no model was given.
fn read(args: &CodecsArgs, progress: &mut dyn FnMut(&str)) -> Result<Option<Reading>, CodecsError> {
    let source = match &args.model {
        Some(folder) => ModelSource::Folder(folder.clone()),
        None if args.built_in => ModelSource::BuiltIn,
        None => return Ok(None),
    };
    let text = text::read(args.text.as_deref())?;
    progress("loading the model");
    let options = EngineOptions {
        block_tokens: args.block_tokens,
        kv_dtype: args.dtype.dtype(),
        ..EngineOptions::default()
    };
    let engine = Engine::load(&source, &options)?;
    let limits = ReadLimits {
        tokens: args.text_tokens,
        queries: args.queries,
    };
    Ok(Some(Reading::of(engine, &text, limits, progress)?))
}

/// Measures a model's own keys and values like synthetic ones, and also the effect on predicting the text.
fn measure_reading(
    args: &CodecsArgs,
    codecs: &[Codec],
    isa: Isa,
    reading: &Reading,
    progress: &mut dyn FnMut(&str),
) -> Result<SampleReport, CodecsError> {
    let name = &reading.summary().model;
    let subject = Subject {
        name,
        sample: &reading.sample,
        blocks: &reading.blocks,
        reading: Some(reading),
    };
    let mut report = subject.measure(args, codecs, progress)?;
    if args.rounds > 0 {
        progress(&format!("{name}: measuring speed"));
        let few = reading.blocks.beginning(SPEED_BYTES);
        report.speeds = speed::measure(&few, codecs, isa, args.rounds);
    }
    Ok(report)
}

fn synthetic_speeds(
    args: &CodecsArgs,
    shape: SampleShape,
    codecs: &[Codec],
    isa: Isa,
) -> Result<Vec<Speed>, CodecsError> {
    let shape = SampleShape {
        tokens: SPEED_TOKENS,
        queries: 1,
        ..shape
    };
    let sample = Sample::generate(Profile::Qwen, shape, args.seed);
    let blocks = Blocks::cut(&sample, args.dtype.dtype(), args.block_tokens)?;
    Ok(speed::measure(&blocks, codecs, isa, args.rounds))
}

/// Returns the samples of the dump folders, or else generates those of the profiles.
fn samples(
    args: &CodecsArgs,
    shape: SampleShape,
    progress: &mut dyn FnMut(&str),
) -> Result<Vec<(String, Sample)>, CodecsError> {
    let mut samples = Vec::new();
    for folder in &args.dump {
        let mut sample = dump::read(folder)?;
        // Round first, so that the element type's own loss is not attributed to a codec.
        round(args.dtype.dtype(), &mut sample);
        samples.push((folder.display().to_string(), sample));
    }
    if samples.is_empty() {
        let profiles = match args.profile.as_slice() {
            [] => &Profile::ALL,
            some => some,
        };
        for profile in profiles {
            progress(&format!("making {}", profile.name()));
            let sample = Sample::generate(*profile, shape, args.seed);
            samples.push((profile.name().to_owned(), sample));
        }
    }
    Ok(samples)
}

/// A sample to measure, with its blocks.
struct Subject<'a> {
    name: &'a str,
    sample: &'a Sample,
    /// The sample's keys and values.
    blocks: &'a Blocks,
    /// The model run that produced the sample, if any.
    reading: Option<&'a Reading>,
}

impl Subject<'_> {
    fn measure(
        &self,
        args: &CodecsArgs,
        codecs: &[Codec],
        progress: &mut dyn FnMut(&str),
    ) -> Result<SampleReport, CodecsError> {
        let Self {
            name,
            sample,
            blocks,
            reading,
        } = *self;
        let exact = quality::exact_results(sample);
        let mut text = reading.map(|reading| TextReport::of(reading.summary().clone()));
        let mut score = |row: StoredAs, back: &ReadBack| -> Result<(), CodecsError> {
            if let (Some(reading), Some(text)) = (reading, &mut text) {
                text.add(row, blocks, back, &reading.score(&back.plain)?);
            }
            Ok(())
        };
        let mut codec_rows = Vec::new();
        let mut contract_rows = Vec::new();
        let all = codecs.len() + args.contract.len();
        for (at, codec) in codecs.iter().enumerate() {
            progress(&format!("{name}: {codec}, {} of {all}", at + 1));
            let (row, back) = quality::measure(sample, blocks, &exact, *codec);
            score(StoredAs::Rung(row.codec), &back)?;
            codec_rows.push(row);
        }
        for (at, accepted) in args.contract.iter().enumerate() {
            let number = codecs.len() + at + 1;
            progress(&format!(
                "{name}: contract of {accepted} %, {number} of {all}"
            ));
            let contract = Contract::accepting(accepted / 100.0);
            let (row, back) = contracts::measure(sample, blocks, &exact, &contract, args.seed);
            score(StoredAs::Accepting(row.accepted), &back)?;
            contract_rows.push(row);
        }
        Ok(SampleReport {
            name: name.to_owned(),
            shape: sample.shape,
            rungs: codec_rows,
            contracts: contract_rows,
            text,
            speeds: Vec::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: CodecsArgs,
    }

    fn run_command(line: &str) -> Result<String, CodecsError> {
        let line =
            Line::try_parse_from(format!("lab {line}").split_whitespace()).expect("arguments");
        run(&line.args, &mut |_| {})
    }

    #[test]
    fn small_run_reports_every_codec_and_keeps_its_contracts() {
        let text =
            run_command("--tokens 256 --heads 2 --dims 64 --queries 12 --rounds 1 --contract 2,20 --format json")
                .expect("figures");
        let report: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        let samples = report["samples"].as_array().expect("samples");
        assert_eq!(samples.len(), 3);
        for sample in samples {
            let codec_rows = sample["rungs"].as_array().expect("rungs");
            assert_eq!(codec_rows.len(), Codec::ALL.len());
            for (row, codec) in codec_rows.iter().zip(Codec::ALL) {
                assert_eq!(row["exact"], codec.is_exact(), "{codec}");
                let within = row["error_max"].as_f64() <= row["error_bound"].as_f64();
                assert!(within, "{codec}");
            }
            let output = |at: usize| codec_rows[at]["all"]["output"].as_f64().expect("a figure");
            assert!(
                output(3) < output(4)
                    && output(4) < output(5)
                    && output(5) < output(6)
                    && output(6) < output(7)
            );
            for contract in sample["contracts"].as_array().expect("contracts") {
                assert_eq!(contract["kept"], true, "{contract}");
            }
        }
        assert_eq!(
            report["speeds"].as_array().map(Vec::len),
            Some(Codec::ALL.len() + 1)
        );
    }

    #[test]
    fn tables_and_pictures_are_drawn_and_nonsense_is_refused() {
        let path = std::env::temp_dir().join(format!("ultrakv-codecs-{}.svg", std::process::id()));
        let line = format!(
            "--tokens 64 --heads 1 --dims 32 --queries 2 --rounds 0 --profile qwen --contract 5 --picture {}",
            path.display()
        );
        let text = run_command(&line).expect("figures");
        assert!(text.contains("int4") && text.contains("promised"), "{text}");
        let svg = fs::read_to_string(&path).expect("a picture");
        assert!(svg.starts_with("<svg") && svg.contains("qwen"));
        assert!(
            !text.contains("NLL") && !svg.contains("nats"),
            "no model, no figure of a text"
        );
        fs::remove_file(&path).expect("the picture goes");
        assert_matches!(run_command("--dims 31"), Err(CodecsError::Shape));
        let endless = run_command("--tokens 99999999999");
        assert_matches!(endless, Err(CodecsError::Shape));
        for nonsense in [
            ["--codec", "mp3"],
            ["--text", "a"],
            ["--text-tokens", "9"],
            ["--contract", "NaN"],
            ["--picture", "ladder.png"],
        ] {
            assert!(Line::try_parse_from(["lab", nonsense[0], nonsense[1]]).is_err());
        }
    }

    /// A tiny checkpoint with random weights, whose context has 512 tokens.
    const MODEL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../model/fixtures/qwen3");
    const SMALL: &str = "--profile noout --tokens 64 --heads 1 --dims 32 --queries 6 --contract 20 --block-tokens 16";

    #[test]
    fn a_model_is_measured_beside_the_profile_and_it_alone_predicts_a_text() {
        let line = format!("{SMALL} --rounds 1 --model {MODEL} --format json");
        let report: serde_json::Value =
            serde_json::from_str(&run_command(&line).expect("figures")).expect("JSON");
        let [profile, model] = report["samples"].as_array().expect("samples").as_slice() else {
            panic!("two samples: {report}");
        };
        assert!(profile.get("text").is_none() && profile.get("speeds").is_none());
        assert_eq!(
            model["speeds"].as_array().map(Vec::len),
            Some(Codec::ALL.len() + 1)
        );
        let text = &model["text"];
        let count = |name: &str| text[name].as_u64().expect("a count");
        assert!(count("text_tokens") > 511);
        assert_eq!((count("read_tokens"), count("stored_tokens")), (511, 240));
        assert_eq!(count("scored_tokens"), 270);
        let rows = text["rows"].as_array().expect("rows");
        assert_eq!(rows.len(), Codec::ALL.len() + 1);
        for (row, codec) in rows.iter().zip(Codec::ALL) {
            assert_eq!(row["rung"], codec.name());
            assert_eq!(row["blocks"].as_array().map(Vec::len), Some(15));
            let same = row["divergence"] == 0.0 && row["nll_delta"] == 0.0 && row["flips"] == 0.0;
            assert_eq!(same, codec.is_exact(), "{row}");
        }
        let contract = rows.last().expect("the contract's");
        assert!(contract["accepting"].is_f64() && contract.get("rung").is_none());
    }

    #[test]
    fn model_results_appear_in_the_table_and_the_chart() {
        let path = std::env::temp_dir().join(format!("ultrakv-text-{}.svg", std::process::id()));
        let picture = path.display();
        let line = format!("{SMALL} --rounds 0 --model {MODEL} --codec int4 --picture {picture}");
        let text = run_command(&line).expect("figures");
        for expected in ["ΔNLL", "flips", "at most 20.00 %", "15 int4"] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        let svg = fs::read_to_string(&path).expect("a picture");
        assert!(svg.contains("extra nats per token") && svg.contains("at most 20.0 %"));
        fs::remove_file(&path).expect("the picture goes");
    }

    #[test]
    fn folders_without_a_model_and_texts_without_two_blocks_are_named() {
        let code = |line: &str| {
            let result = run_command(&format!("{SMALL} --rounds 0 {line}"));
            result.err().map(|error| error.code())
        };
        let folder = std::env::temp_dir().join(format!("ultrakv-model-{}", std::process::id()));
        let shown = folder.display();
        assert_eq!(code(&format!("--model {shown}")), Some("model_unreadable"));
        fs::create_dir_all(&folder).expect("a folder");
        let config = fs::read_to_string(format!("{MODEL}/config.json")).expect("a config");
        fs::write(
            folder.join("config.json"),
            config.replace("\"qwen3\"", "\"gpt2\""),
        )
        .expect("another");
        assert_eq!(
            code(&format!("--model {shown}")),
            Some("model_unsupported_architecture")
        );
        fs::write(folder.join("short"), "Hardly a word.").expect("a text");
        assert_eq!(
            code(&format!("--model {MODEL} --text {shown}/short")),
            Some("text_too_short")
        );
        assert_eq!(
            code(&format!("--model {MODEL} --text {shown}/none")),
            Some("text_unreadable")
        );
        fs::remove_dir_all(&folder).expect("the folder goes");
    }
}
