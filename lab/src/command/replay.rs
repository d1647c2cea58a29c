//! The `lab replay` command. It never infers a trace's format from its values; UltraKV's format declares itself in its first
//! line.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read as _};
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use thiserror::Error;
use ultrakv_cache::{PolicyKind, Setup};

use crate::cache::Cost;
use crate::decoded::decoded;
use crate::form::Form;
use crate::replay::{Capacity, Contender, Plan};
use crate::report::{self, ReportError};
use crate::trace::{self, Format, Trace, TraceError};

/// The trace's path that means standard input.
const STDIN: &str = "-";

/// How much of a trace is read to find its first line.
const HEAD_BYTES: u64 = 4096;

/// Replays a trace through policies.
#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Examples:
  ultrakv lab replay conversation_trace.jsonl                     every policy at 1, 2.5, 5 and 10 % of the distinct blocks
  ultrakv lab replay trace.csv --policies lru,adaptive --capacities 1000,5% --format json
  ultrakv lab replay trace.jsonl --picture curves.svg
  ultrakv lab replay trace.jsonl --strategies                     the documented strategies, each at its stored block size
  ultrakv lab generate chat --seed 7 | ultrakv lab replay -

A hit is a block found without a gap from the root of its chain. `opt` is the offline optimum, which knows the future.")]
pub struct ReplayArgs {
    /// The trace; `-` is standard input.
    #[arg(value_name = "TRACE")]
    pub trace: PathBuf,
    /// The trace format. By default, UltraKV's is detected by its first line and CSV by the file extension; otherwise Mooncake's.
    #[arg(long, value_enum, value_name = "FORM")]
    pub from: Option<TraceForm>,
    /// Policies, separated by commas; all by default.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = policy_parser())]
    pub policies: Vec<PolicyKind>,
    /// Replay the documented strategies instead of policies, each at the block size that it stores.
    #[arg(long, conflicts_with = "policies")]
    pub strategies: bool,
    /// Cache capacities, separated by commas: percentages of the trace's distinct blocks, or numbers of blocks.
    #[arg(
        long,
        value_name = "CAPACITY",
        value_delimiter = ',',
        default_value = "1%,2.5%,5%,10%"
    )]
    pub capacities: Vec<Capacity>,
    /// The number of nodes that share the capacity: chains are placed by branch, and each node evicts independently.
    #[arg(long, visible_alias = "nodes", value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub shards: u16,
    /// The cost model: `blocks` weighs all blocks equally, `flops` weighs each by its recompute cost.
    #[arg(long, value_enum, default_value_t)]
    pub cost: Cost,
    /// The seed for randomized policies.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub seed: u64,
    /// Bytes of K/V per token, for hits in bytes. The default is for 32 layers, 8 heads and 128 dimensions at 16 bits.
    #[arg(long, value_name = "BYTES", default_value_t = 128 << 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub token_bytes: u64,
    /// The output format.
    #[arg(short = 'o', long, alias = "output", value_enum, default_value_t)]
    pub format: Form,
    /// Plot hit ratio against capacity, one curve per policy, in this SVG file; needs at least two capacities.
    #[arg(long, value_name = "FILE", value_parser = crate::form::svg_file)]
    pub picture: Option<PathBuf>,
}

/// How a trace is written, as it is typed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum TraceForm {
    /// JSON lines with `timestamp` and `hash_ids`; 512 tokens per block.
    Mooncake,
    /// libCacheSim's CSV with a header that names the columns `time` and `obj_id`.
    Csv,
    /// Mooncake's format, preceded by a line that gives the tokens per block.
    Ultrakv,
}

impl TraceForm {
    const fn format(self) -> Format {
        match self {
            Self::Mooncake => Format::Mooncake,
            Self::Csv => Format::CacheSimCsv,
            Self::Ultrakv => Format::Ours,
        }
    }
}

fn policy_parser() -> impl TypedValueParser<Value = PolicyKind> {
    let names = PolicyKind::names();
    PossibleValuesParser::new(names)
        .try_map(|name| PolicyKind::named(&name).ok_or("unknown policy"))
}

/// Runs the replay, and returns the text to print. `progress` receives the number of blocks requested so far and the total.
///
/// # Errors
/// [`ReplayError`] for files that cannot be read, parsed or written.
pub fn replay(
    args: &ReplayArgs,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<String, ReplayError> {
    let trace = read(args)?;
    let contenders = match args.policies.as_slice() {
        [] if args.strategies => Contender::strategies(),
        [] => PolicyKind::all().map(Contender::from).collect(),
        some => some.iter().copied().map(Contender::from).collect(),
    };
    let plan = Plan {
        contenders,
        capacities: args.capacities.clone(),
        shards: args.shards,
        cost: args.cost,
        setup: Setup { seed: args.seed },
        token_bytes: args.token_bytes,
    };
    let table = crate::replay::replay(&trace, &plan, progress);
    if let Some(path) = &args.picture {
        let svg = report::picture(&table)?;
        fs::write(path, svg).map_err(|source| ReplayError::Write {
            path: path.clone(),
            source,
        })?;
    }
    Ok(match args.format {
        Form::Table => report::text(&table),
        Form::Json => report::json(&table)?,
    })
}

fn read(args: &ReplayArgs) -> Result<Trace, ReplayError> {
    let path = &args.trace;
    let is_stdin = path.as_os_str() == STDIN;
    let (name, mut from): (String, Box<dyn BufRead>) = if is_stdin {
        ("stdin".to_owned(), Box::new(io::stdin().lock()))
    } else {
        let file = File::open(path).map_err(|source| ReplayError::Open {
            path: path.clone(),
            source,
        })?;
        let stem = path.file_stem().unwrap_or_default();
        (
            stem.to_string_lossy().into_owned(),
            Box::new(BufReader::new(file)),
        )
    };
    let trace_error = |source| ReplayError::Trace {
        path: path.clone(),
        source,
    };
    let mut head = Vec::new();
    let read = from.by_ref().take(HEAD_BYTES).read_to_end(&mut head);
    read.map_err(|source| trace_error(TraceError::Io { line: 1, source }))?;
    let format = args
        .from
        .map_or_else(|| detect_format(path, &head), TraceForm::format);
    trace::read(&name, format, head.as_slice().chain(from)).map_err(trace_error)
}

/// Detects a file's format from its first line or its extension.
fn detect_format(path: &Path, head: &[u8]) -> Format {
    let mut lines = decoded(head).lines().map_while(Result::ok);
    let first = lines.find(|line| !line.trim().is_empty());
    let ending = path.extension().unwrap_or_default().to_ascii_lowercase();
    if first.is_some_and(|line| line.contains("\"ultrakv_trace\"")) {
        Format::Ours
    } else if ending == "csv" || ending == "tsv" {
        Format::CacheSimCsv
    } else {
        Format::Mooncake
    }
}

/// Why the replay or its chart failed.
#[derive(Debug, Error)]
pub enum ReplayError {
    /// The trace cannot be opened.
    #[error("cannot open {}", path.display())]
    Open {
        /// The path of the trace that cannot be opened.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The trace cannot be read.
    #[error("cannot read {}", path.display())]
    Trace {
        /// The path of the trace that cannot be parsed.
        path: PathBuf,
        /// The parser's error.
        source: TraceError,
    },
    /// The results cannot be rendered in the requested form.
    #[error(transparent)]
    Report(#[from] ReportError),
    /// The picture cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The path of the chart that cannot be written.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

impl ReplayError {
    /// Returns a stable, machine-readable code.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Open { .. } => "trace_unreadable",
            Self::Trace { source, .. } => source.code(),
            Self::Report(error) => error.code(),
            Self::Write { .. } => "picture_unwritable",
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command::{GenerateArgs, generate};

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: ReplayArgs,
    }

    #[derive(Parser)]
    struct Made {
        #[command(flatten)]
        args: GenerateArgs,
    }

    fn args(line: &[&str]) -> Result<ReplayArgs, clap::Error> {
        Line::try_parse_from(["replay"].iter().chain(line)).map(|line| line.args)
    }

    fn run_replay(line: &[&str]) -> Result<String, &'static str> {
        replay(&args(line).expect("arguments"), &mut |_, _| {}).map_err(|error| error.code())
    }

    /// A temporary file that is removed on drop.
    struct Scratch(PathBuf);

    impl Scratch {
        fn new(name: &str) -> Self {
            let name = format!("ultrakv-replay-{}-{name}", std::process::id());
            Self(std::env::temp_dir().join(name))
        }

        fn with(name: &str, text: &str) -> Self {
            let scratch = Self::new(name);
            fs::write(&scratch.0, text).expect("written");
            scratch
        }

        fn path(&self) -> &str {
            self.0.to_str().expect("plain letters")
        }
    }

    impl Drop for Scratch {
        fn drop(&mut self) {
            let _ = fs::remove_file(&self.0);
        }
    }

    #[test]
    fn a_generated_trace_is_replayed_in_every_form() {
        let (trace, svg) = (Scratch::new("made.trace"), Scratch::new("made.svg"));
        let generate_args = [
            "generate",
            "chat",
            "--requests",
            "300",
            "--out",
            trace.path(),
        ];
        let generate_args = Made::try_parse_from(generate_args).expect("arguments").args;
        let summary = generate(&generate_args, &mut Vec::new()).expect("a trace");
        assert!(summary.starts_with("chat-1: 300 requests"), "{summary}");
        let policies = ["--policies", "lru,adaptive", "--capacities", "5%,200"];
        let line = [&[trace.path()], &policies[..]].concat();
        let table = run_replay(&[&line[..], &["--picture", svg.path()]].concat()).expect("figures");
        for expected in ["lru", "adaptive", "opt", "hits 5 %"] {
            assert!(table.contains(expected), "{expected}: {table}");
        }
        let drawn = fs::read_to_string(&svg.0).expect("a picture");
        assert!(drawn.starts_with("<svg") && drawn.contains("adaptive"));
        let json = run_replay(&[&line[..], &["--format", "json"]].concat()).expect("figures");
        let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        let cells = json["cells"].as_array().expect("cells");
        assert_eq!((cells.len(), &json["requests"]), (6, &300.into()));
        let capacities: Vec<_> = cells.iter().map(|cell| &cell["capacity"]).collect();
        assert_eq!(capacities[1], 200);
        let opt = cells.iter().filter(|cell| cell["policy"] == "opt");
        assert_eq!(opt.count(), 2);
        let block_bytes = 512_u64 * (128 << 10);
        assert_eq!(json["block_bytes"], block_bytes);
        let is_counted = |cell: &serde_json::Value| {
            cell["hit_bytes"].as_u64() == cell["hits"].as_u64().map(|hits| hits * block_bytes)
        };
        assert!(cells.iter().all(is_counted), "{cells:?}");
        let paces = json["paces"].as_array().expect("paces");
        let is_measured =
            |pace: &serde_json::Value| pace["touches_per_second"].as_f64() > Some(0.0);
        assert!(
            paces.len() == 2 && paces.iter().all(is_measured),
            "{paces:?}"
        );
    }

    #[test]
    fn a_strategy_that_stores_blocks_smaller_keeps_more_of_them() {
        let trace = Scratch::with("few.csv", "time,obj_id,obj_size\n1,5,1\n2,6,1\n3,5,1\n");
        let line = [trace.path(), "--strategies", "--capacities", "10,20"];
        let json = run_replay(&[&line[..], &["--format", "json"]].concat()).expect("figures");
        let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
        let cells = json["cells"].as_array().expect("cells");
        let capacity = |name: &str| {
            let cell = cells.iter().find(|cell| cell["policy"] == name);
            cell.expect(name)["capacity"].as_u64()
        };
        let capacities = ["lru", "compressed", "quantized, int8", "quantized, int4"].map(capacity);
        assert_eq!(capacities, [10, 14, 19, 36].map(Some));
    }

    #[test]
    fn the_format_is_detected_in_a_file_that_an_editor_saved() {
        let head = "\u{feff}\r\n{ \"block_tokens\": 4, \"ultrakv_trace\": 1 }\r\n";
        assert_eq!(
            detect_format(Path::new("a.jsonl"), head.as_bytes()),
            Format::Ours
        );
        assert_eq!(
            detect_format(Path::new("a.TSV"), b"time\tid"),
            Format::CacheSimCsv
        );
    }

    #[test]
    fn progress_reaches_the_end() {
        let trace = Scratch::with("short.csv", "time,obj_id,obj_size\n1,5,1\n2,5,1\n3,6,1\n");
        let args = args(&[trace.path(), "--policies", "lru", "--capacities", "1,2"]);
        let mut seen = Vec::new();
        let mut record = |done, total| seen.push((done, total));
        replay(&args.expect("arguments"), &mut record).expect("figures");
        assert_eq!(seen.last(), Some(&(12, 12)));
        assert!(seen.is_sorted());
    }

    #[test]
    fn invalid_input_is_reported_with_a_reason() {
        let empty = Scratch::with("empty.csv", "time,obj_id,obj_size\n");
        let odd = Scratch::with("odd.jsonl", "{\"timestamp\"\n");
        let one = Scratch::with("one.csv", "time,obj_id,obj_size\n1,5,1\n");
        assert_eq!(run_replay(&["/nowhere/trace"]), Err("trace_unreadable"));
        assert_eq!(run_replay(&[empty.path()]), Err("trace_empty"));
        assert_eq!(run_replay(&[odd.path()]), Err("trace_malformed"));
        assert_eq!(
            run_replay(&[one.path(), "--from", "mooncake"]),
            Err("trace_malformed")
        );
        let picture = ["--picture", "/nowhere/at.svg"];
        assert_eq!(
            run_replay(&[&[one.path(), "--capacities", "1"], &picture[..]].concat()),
            Err("picture_failed")
        );
        let refused = |line: &[&str]| {
            let error = args(line).expect_err("refused");
            error.to_string()
        };
        let message = refused(&[one.path(), "--policies", "lruu"]);
        assert!(
            message.contains("'lru'") && message.contains("s3-fifo"),
            "{message}"
        );
        for capacity in ["0", "x", "-1%", "101%", "NaN%", "1.5"] {
            let message = refused(&[one.path(), &format!("--capacities={capacity}")]);
            assert!(message.contains("percent"), "{capacity}: {message}");
        }
    }
}
