//! Generates `docs/errors.md` from the sources, with the code, status and hint of every problem.
//!
//! It reads two patterns: calls such as `Problem::bad_request("code", …).hint("…")`, also through a function with a parameter
//! named `code`; and the match arms of `code`, `hint` and `status` on types that convert into a problem.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use axum::http::StatusCode;
use syn::visit::{self, Visit};
use syn::{Arm, Expr, ExprLit, ExprPath, File, ImplItem, Item, ItemImpl, Lit, Pat, Type};

use super::{documented, spanish};

/// The environment variable that rewrites the chapter instead of comparing it.
const WRITE: &str = "ULTRAKV_WRITE_CHAPTERS";
const CHAPTER: &str = "docs/errors.md";
/// The gateway crates, whose sources are scanned for `Problem` error codes to generate the documentation's error reference.
const GATEWAY: [&str; 5] = [
    "gateway",
    "gateway/business",
    "gateway/core",
    "gateway/inference",
    "gateway/kv",
];
/// The lower-level crates that are also scanned for error codes, because their errors reach callers through the gateway.
const BELOW: [&str; 7] = [
    "cluster",
    "cluster/protocol",
    "cluster/raft",
    "cluster/transport",
    "actors",
    "cache",
    "wire",
];

/// The statuses, hints and documented codes found for one code.
#[derive(Debug, Default)]
struct Kind {
    statuses: BTreeSet<u16>,
    hints: BTreeSet<String>,
    documented: BTreeSet<String>,
}

type Kinds = BTreeMap<String, Kind>;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The text of every source in a folder that is not a test.
fn sources(folder: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("a readable folder") {
        let path = entry.expect("a readable entry").path();
        let name = path.file_name().expect("a name").to_string_lossy();
        if matches!(&*name, "tests" | "tests.rs" | "chapter.rs") {
            continue;
        }
        if path.is_dir() {
            found.extend(sources(&path));
        } else if name.ends_with(".rs") {
            found.push(std::fs::read_to_string(&path).expect("a readable source"));
        }
    }
    found
}

fn text(expression: &Expr) -> Option<String> {
    match expression {
        Expr::Lit(ExprLit {
            lit: Lit::Str(text),
            ..
        }) => Some(text.value()),
        Expr::Block(block) => match block.block.stmts.as_slice() {
            [syn::Stmt::Expr(only, None)] => text(only),
            _ => None,
        },
        // For `format!`, use the template string.
        Expr::Macro(call) if call.mac.path.is_ident("format") => {
            let sentence: syn::punctuated::Punctuated<Expr, syn::Token![,]> = call
                .mac
                .parse_body_with(syn::punctuated::Punctuated::parse_terminated)
                .ok()?;
            sentence.first().and_then(text)
        }
        _ => None,
    }
}

fn last(path: &syn::Path) -> String {
    path.segments
        .last()
        .map_or_else(String::new, |segment| segment.ident.to_string())
}

/// The status that a path such as `StatusCode::BAD_REQUEST` names.
fn status(expression: &Expr) -> Option<u16> {
    let path = match expression {
        Expr::Path(ExprPath { path, .. }) => path,
        // The arm of a match whose patterns take a whole line.
        Expr::Block(block) => match block.block.stmts.as_slice() {
            [syn::Stmt::Expr(only, None)] => return status(only),
            _ => return None,
        },
        _ => return None,
    };
    let named = |code: &u16| {
        let status = StatusCode::from_u16(*code).ok();
        let reason = status.and_then(|status| status.canonical_reason());
        let name = reason.map(|reason| reason.replace([' ', '-'], "_").to_uppercase());
        name.is_some_and(|name| name == last(path))
    };
    (400..600).find(named)
}

/// A call that builds a problem, with the hint and documented code chained to it.
struct ProblemCall {
    function: String,
    arguments: Vec<Expr>,
    hint: Option<String>,
    documented: Option<String>,
}

/// Follows a method chain back to its initial call.
fn made(expression: &Expr) -> Option<ProblemCall> {
    let (mut at, mut hint, mut documented) = (expression, None, None);
    loop {
        match at {
            Expr::MethodCall(call) => {
                // A hint that is computed at run time cannot be shown here.
                let argument = call.args.first();
                let argument = argument.map(|argument| {
                    text(argument).unwrap_or_else(|| "as given in the response".to_owned())
                });
                match call.method.to_string().as_str() {
                    "hint" => hint = hint.or(argument),
                    "documented_as" => documented = documented.or(argument),
                    "param" | "header" | "retry_after" => {}
                    function => {
                        return Some(ProblemCall {
                            function: function.to_owned(),
                            arguments: call.args.iter().cloned().collect(),
                            hint,
                            documented,
                        });
                    }
                }
                at = &call.receiver;
            }
            Expr::Call(call) => {
                let Expr::Path(function) = &*call.func else {
                    return None;
                };
                return Some(ProblemCall {
                    function: last(&function.path),
                    arguments: call.args.iter().cloned().collect(),
                    hint,
                    documented,
                });
            }
            _ => return None,
        }
    }
}

/// A function that builds a problem: the index of its `code` argument, and its status and hint.
#[derive(Debug, Clone, Default)]
struct Maker {
    code_index: usize,
    status: Option<u16>,
    hint: Option<String>,
}

/// Finds the functions that build a problem from a `code` parameter.
#[derive(Default)]
struct Makers(BTreeMap<String, Maker>);

impl Makers {
    fn function(&mut self, signature: &syn::Signature, block: &syn::Block) {
        let takes_self = signature.receiver().is_some();
        let code_index = signature.inputs.iter().position(|input| {
            matches!(input, syn::FnArg::Typed(typed)
                if matches!(&*typed.pat, Pat::Ident(name) if name.ident == "code"))
        });
        let Some(code_index) = code_index else { return };
        let name = signature.ident.to_string();
        if name == "new" || name == "documented_as" {
            return;
        }
        let mut inside = Inside::default();
        inside.visit_block(block);
        if inside.0.status.is_none() {
            return;
        }
        let maker = Maker {
            code_index: code_index - usize::from(takes_self),
            ..inside.0
        };
        let former = self.0.insert(name.clone(), maker);
        assert!(
            former.is_none(),
            "two functions that build problems are named `{name}`: rename one"
        );
    }
}

impl<'a> Visit<'a> for Makers {
    fn visit_item_fn(&mut self, function: &'a syn::ItemFn) {
        self.function(&function.sig, &function.block);
    }

    fn visit_impl_item_fn(&mut self, function: &'a syn::ImplItemFn) {
        self.function(&function.sig, &function.block);
    }
}

/// Finds the status and hint of the problem that a function body builds.
#[derive(Default)]
struct Inside(Maker);

impl<'a> Visit<'a> for Inside {
    fn visit_expr(&mut self, expression: &'a Expr) {
        if let Some(made) = made(expression) {
            let known = match made.function.as_str() {
                "new" => made.arguments.first().and_then(status),
                "bad_request" => Some(400),
                "not_found" => Some(404),
                _ => None,
            };
            if known.is_some() {
                self.0.status = known;
                self.0.hint = made.hint;
                return;
            }
        }
        visit::visit_expr(self, expression);
    }
}

/// Finds every call that builds a problem with a literal code.
struct Calls<'m> {
    makers: &'m BTreeMap<String, Maker>,
    kinds: Kinds,
}

impl<'a> Visit<'a> for Calls<'_> {
    fn visit_expr(&mut self, expression: &'a Expr) {
        if let Some(made) = made(expression) {
            let new = Maker {
                code_index: 1,
                status: made.arguments.first().and_then(status),
                hint: None,
            };
            let maker = match made.function.as_str() {
                "new" => new.status.map(|_| new),
                function => self.makers.get(function).cloned(),
            };
            let maker = maker.filter(|maker| maker.status.is_some());
            let code = maker
                .as_ref()
                .and_then(|maker| made.arguments.get(maker.code_index));
            if let (Some(maker), Some(code)) = (maker, code.and_then(text)) {
                let kind = self.kinds.entry(code).or_default();
                kind.statuses.extend(maker.status);
                kind.hints.extend(made.hint.or(maker.hint));
                kind.documented.extend(made.documented);
                return;
            }
        }
        visit::visit_expr(self, expression);
    }

    fn visit_item_mod(&mut self, module: &'a syn::ItemMod) {
        let is_test = |attribute: &syn::Attribute| attribute.path().is_ident("cfg");
        if !module.attrs.iter().any(is_test) {
            visit::visit_item_mod(self, module);
        }
    }
}

/// The match arms of an error type's `code`, `hint` and `status` methods, by variant name; `_` stands for the remaining variants.
#[derive(Debug, Default)]
struct Typed {
    codes: BTreeMap<String, String>,
    hints: BTreeMap<String, String>,
    statuses: BTreeMap<String, u16>,
    becomes_problem: bool,
}

fn variants(pattern: &Pat) -> Vec<String> {
    match pattern {
        Pat::Or(any) => any.cases.iter().flat_map(variants).collect(),
        Pat::Path(path) => vec![last(&path.path)],
        Pat::Struct(fields) => vec![last(&fields.path)],
        Pat::TupleStruct(fields) => vec![last(&fields.path)],
        Pat::Wild(_) => vec!["_".to_owned()],
        _ => Vec::new(),
    }
}

/// The arms of all matches in a function.
#[derive(Default)]
struct Arms(Vec<Arm>);

impl<'a> Visit<'a> for Arms {
    fn visit_arm(&mut self, arm: &'a Arm) {
        self.0.push(arm.clone());
        visit::visit_arm(self, arm);
    }
}

fn name_of(kind: &Type) -> String {
    match kind {
        Type::Path(path) => last(&path.path),
        _ => String::new(),
    }
}

/// Returns `X` for `impl From<X> for Problem`.
fn converted(block: &ItemImpl) -> Option<String> {
    let (_, from, _) = block.trait_.as_ref()?;
    let segment = from
        .segments
        .last()
        .filter(|segment| segment.ident == "From")?;
    let syn::PathArguments::AngleBracketed(arguments) = &segment.arguments else {
        return None;
    };
    let Some(syn::GenericArgument::Type(source)) = arguments.args.first() else {
        return None;
    };
    (name_of(&block.self_ty) == "Problem").then(|| name_of(source))
}

fn read_impl(block: &ItemImpl, types: &mut BTreeMap<String, Typed>) {
    let source = converted(block);
    let name = source.clone().unwrap_or_else(|| name_of(&block.self_ty));
    if source.is_none() && block.trait_.is_some() {
        return;
    }
    let known = types.entry(name).or_default();
    known.becomes_problem |= source.is_some();
    for item in &block.items {
        let ImplItem::Fn(function) = item else {
            continue;
        };
        let mut arms = Arms::default();
        arms.visit_block(&function.block);
        let called = function.sig.ident.to_string();
        for arm in arms.0 {
            for variant in variants(&arm.pat) {
                match called.as_str() {
                    "code" => known
                        .codes
                        .extend(text(&arm.body).map(|code| (variant, code))),
                    "hint" => known
                        .hints
                        .extend(text(&arm.body).map(|hint| (variant, hint))),
                    "status" | "from" => {
                        known
                            .statuses
                            .extend(status(&arm.body).map(|code| (variant, code)));
                    }
                    _ => {}
                }
            }
        }
        known.becomes_problem |= called == "problem";
    }
}

/// Every code that a caller can see.
fn kinds() -> Kinds {
    let read = |krate: &str| -> Vec<File> {
        let parse = |text: String| syn::parse_file(&text).expect("a source that compiles");
        let texts = sources(&root().join(krate).join("src"));
        texts.into_iter().map(parse).collect()
    };
    let gateway = GATEWAY.into_iter().flat_map(read).collect::<Vec<_>>();
    let mut makers = Makers::default();
    gateway.iter().for_each(|file| makers.visit_file(file));
    let mut calls = Calls {
        makers: &makers.0,
        kinds: Kinds::new(),
    };
    gateway.iter().for_each(|file| calls.visit_file(file));
    let mut kinds = calls.kinds;
    let mut types = BTreeMap::new();
    let below = BELOW.iter().flat_map(|krate| read(krate));
    for file in gateway.into_iter().chain(below) {
        for item in &file.items {
            if let Item::Impl(block) = item {
                read_impl(block, &mut types);
            }
        }
    }
    for known in types.into_values().filter(|known| known.becomes_problem) {
        for (variant, code) in known.codes {
            let of = |variant: &str| known.statuses.get(variant).copied();
            let kind = kinds.entry(code).or_default();
            kind.statuses.extend(of(&variant).or_else(|| of("_")));
            let hint = known.hints.get(&variant).or_else(|| known.hints.get("_"));
            kind.hints.extend(hint.cloned());
        }
    }
    kinds
}

/// Renders the documentation's chapter of error codes as Markdown.
fn chapter(kinds: &Kinds) -> String {
    let documented = |code: &str, kind: &Kind| -> BTreeSet<String> {
        let statuses = kind.statuses.iter();
        let by_name = statuses.filter_map(|status| {
            documented::code(code, StatusCode::from_u16(*status).ok()?).map(str::to_owned)
        });
        if kind.documented.is_empty() {
            by_name.collect()
        } else {
            kind.documented.clone()
        }
    };
    let mut rows = String::new();
    let mut meanings: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (code, kind) in kinds {
        let statuses: Vec<String> = kind.statuses.iter().map(u16::to_string).collect();
        let documented = documented(code, kind);
        for documented in &documented {
            meanings.entry(documented.clone()).or_default().push(code);
        }
        let documented: Vec<String> = documented.into_iter().collect();
        let hints: Vec<&str> = kind.hints.iter().map(String::as_str).collect();
        rows += &format!(
            "| `{code}` | {} | {} | {} |\n",
            statuses.join(", "),
            documented.join(", "),
            hints.join(" / ").replace('|', "\\|"),
        );
    }
    let mut documented = String::new();
    for (code, meaning) in documented::CODES {
        let ours = meanings.get(code).map_or_else(String::new, |ours| {
            let ours: Vec<String> = ours.iter().map(|code| format!("`{code}`")).collect();
            ours.join(", ")
        });
        documented += &format!("| {code} | {meaning} | {ours} |\n");
    }
    format!(
        "# Errors\n\n\
         Errors are `application/problem+json` with a stable `code`, a `hint`, and the original system's code in `documented_code`.\n\
         The OpenAI routes return OpenAI's error object with the same `code`. Text analysis, exports and tasks have\n\
         [further codes](services.md#errors). Braces mark values that are filled in.\n\n\
         This page is generated: `{WRITE}=1 cargo test -p ultrakv-gateway-core --lib the_chapter_on_errors`.\n\n\
         ## Codes\n\n| code | status | original | what to do |\n|---|---|---|---|\n{rows}\n\
         ## Codes of the original system\n\n| original | meaning | codes |\n|---|---|---|\n{documented}"
    )
}

#[test]
fn the_chapter_on_errors_matches_the_sources() {
    let kinds = kinds();
    let silent = kinds.iter().filter(|(_, kind)| kind.hints.is_empty());
    let silent: Vec<&String> = silent.map(|(code, _)| code).collect();
    assert!(
        silent.is_empty(),
        "add a hint that says what the caller can do about {silent:?}"
    );
    let (chapter, path) = (chapter(&kinds), root().join(CHAPTER));
    if std::env::var_os(WRITE).is_some() {
        std::fs::write(&path, &chapter).expect("a writable book");
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == chapter,
        "{CHAPTER} is stale: run `{WRITE}=1 cargo test -p ultrakv-gateway-core --lib the_chapter_on_errors`"
    );
}

#[test]
fn every_code_has_a_spanish_translation() {
    let kinds = kinds();
    let read = |folder: &str| sources(&root().join(folder)).concat();
    let (gateway, services) = (
        GATEWAY.map(|name| read(&format!("{name}/src"))).concat(),
        read("services/src"),
    );
    // Include task faults with a literal code, except webhook delivery failures, which only operators read.
    let made = gateway.split("Fault::new(").skip(1);
    let faults = made.filter_map(|made| made.trim_start().strip_prefix('"')?.split('"').next());
    let faults = faults.filter(|code| !code.starts_with("webhook_"));
    let all: BTreeSet<&str> = kinds.keys().map(String::as_str).chain(faults).collect();
    let translated: BTreeSet<&str> = spanish::codes().collect();
    let untranslated = Vec::from_iter(all.difference(&translated));
    let mut unused = Vec::from_iter(translated.difference(&all));
    unused.retain(|code| {
        let quoted = format!("\"{code}\"");
        !gateway.contains(&quoted) && !services.contains(&quoted)
    });
    assert!(
        untranslated.is_empty() && unused.is_empty(),
        "gateway/core/src/problem/spanish.txt needs a line for {untranslated:?}, and none for {unused:?}",
    );
}
