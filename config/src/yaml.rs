//! Parses a YAML file into a tree with source positions, and maps the tree to values through the key table.
//!
//! The parser rejects duplicate keys, alias bombs and multiple documents. Scalars keep their source text, so `1.10` stays `1.10`.

use std::fmt;

use serde::de::{
    Deserialize, DeserializeOwned, Deserializer, Error as _, MapAccess, SeqAccess, Visitor,
};
use serde_saphyr::{Budget, Location, Spanned};

use crate::key::{OUTBOUND_SECTION, SERVICES_SECTION, TARGETS_PATH};
use crate::problem::{Origin, Problem};
use crate::source::{Collector, InputLocation, Layer, Named, Target, shown};

/// Most entries in one mapping or list; services and targets are the only open-ended mappings.
const ENTRIES_MAX: usize = 10_000;

/// The nesting limit of a settings file. It exceeds what settings need (a target's key is at level four) and is low enough for any thread's
/// stack: the parser's own limit of 64 takes two mebibytes in an unoptimised build.
const LEVELS_MAX: usize = 16;

/// Nesting limit of a profile, whose request fields nest deeper than settings.
pub(crate) const PROFILE_LEVELS_MAX: usize = 24;

/// A node of the YAML tree.
enum Node {
    /// Nothing was written, or `null`.
    Nothing,
    /// A string, quoted or plain.
    Text(String),
    /// A plain number or boolean as the parser read it; the original spelling is taken from the source.
    Plain(String),
    /// A list.
    List(Vec<Spanned<Self>>),
    /// A mapping, as key-value pairs.
    Map(Vec<(Spanned<String>, Spanned<Self>)>),
}

/// The state of reading one YAML settings file.
struct Reader<'a> {
    name: &'a str,
    text: &'a str,
    layer: Layer,
    collector: &'a mut Collector,
}

/// Collects the settings in the YAML `text`, which came from the file `name`.
pub(crate) fn read(name: &str, text: &str, layer: Layer, collector: &mut Collector) {
    let known_problems = collector.problems.len();
    match parse(text, LEVELS_MAX) {
        Ok(Some(root)) => Reader {
            name,
            text,
            layer,
            collector,
        }
        .root(&root),
        Ok(None) => {}
        Err(error) => {
            let (line, column) = error
                .location()
                .map_or((0, 0), |location| (location.line(), location.column()));
            collector.problems.push(Problem {
                code: "config.bad_yaml",
                key: String::new(),
                origin: Origin::File {
                    path: name.to_owned(),
                    line,
                    column,
                },
                given: None,
                reason: plain_reason(&error, LEVELS_MAX),
                hint: None,
            });
        }
    }
    // Text copied from a web page may contain no-break spaces, which look normal and cause various errors.
    let has_nbsp = |line: &str| {
        line.split('#')
            .next()
            .is_some_and(|code| code.contains('\u{a0}'))
    };
    if let Some(problem) = collector.problems.get_mut(known_problems)
        && let Some(index) = text.lines().position(has_nbsp)
    {
        let line = index + 1;
        problem.hint = Some(format!(
            "line {line} has a no-break space (U+00A0); replace it with an ordinary space"
        ));
    }
}

/// Reads the `settings` section of a service's profile as keys of `services.<name>`. The rest of the profile is parsed, and its
/// errors are reported, elsewhere.
pub(crate) fn read_service(name: &str, text: &str, service: &str, collector: &mut Collector) {
    let Ok(Some(root)) = parse(text, PROFILE_LEVELS_MAX) else {
        return;
    };
    let Node::Map(pairs) = &root.value else {
        return;
    };
    let mut reader = Reader {
        name,
        text,
        layer: Layer::Profile,
        collector,
    };
    let settings = pairs.iter().find(|(key, _)| key.value == "settings");
    if let Some((_, node)) = settings {
        reader.settings_of(&format!("{SERVICES_SECTION}.{service}"), node);
    }
}

fn parse(text: &str, levels_max: usize) -> Result<Option<Spanned<Node>>, serde_saphyr::Error> {
    let mut budget = Budget::default();
    budget.max_depth = levels_max;
    let options = serde_saphyr::options! { with_snippet: false, budget: Some(budget) };
    serde_saphyr::from_str_with_options(text, options)
}

/// Reads a boolean or a number of a profile. As in settings, it may be quoted.
pub(crate) fn unquoted<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    parse_scalar(&String::deserialize(deserializer)?)
}

/// As [`unquoted`], for a value that may be `null`.
pub(crate) fn unquoted_option<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    let text = Option::<String>::deserialize(deserializer)?;
    text.as_deref().map(parse_scalar).transpose()
}

fn parse_scalar<T: DeserializeOwned, E: serde::de::Error>(text: &str) -> Result<T, E> {
    serde_saphyr::from_str(text).map_err(|_| {
        let expected = std::any::type_name::<T>();
        E::custom(format_args!("invalid {expected}"))
    })
}

/// Returns the parser's message without its "at line, column" suffix, which the origin already gives.
pub(crate) fn plain_reason(error: &serde_saphyr::Error, levels_max: usize) -> String {
    let text = error.without_snippet().to_string();
    let text = text.lines().next().unwrap_or("is not YAML");
    let text = text.split(" at line ").next().unwrap_or(text);
    let text = text.trim_prefix("error: ");
    if text.contains("Depth { depth") {
        return format!("is nested more than {levels_max} levels deep");
    }
    // The parser's message quotes the invalid input, however long.
    let text = shown(text.trim_end_matches([':', ',', '.', ' ']));
    format!("is not valid YAML: {text}")
}

impl<'a> Reader<'a> {
    fn root(&mut self, root: &Spanned<Node>) {
        match &root.value {
            Node::Nothing => {}
            Node::Map(pairs) => {
                for (key, node) in pairs {
                    self.section(key, node);
                }
            }
            _ => self.refuse("", root.referenced, "must be a mapping of sections", None),
        }
    }

    fn section(&mut self, key: &Spanned<String>, node: &Spanned<Node>) {
        let path = key.value.as_str();
        if Target::find(path).is_some() {
            return self.leaf(path, key, node);
        }
        if !crate::key::sections().contains(&path) {
            let input_location = self.input_location(path, key.referenced);
            return self.collector.unknown(path, input_location);
        }
        match &node.value {
            Node::Nothing => {}
            Node::Map(pairs) if path == SERVICES_SECTION => {
                for (name, node) in pairs {
                    self.named(Named::Service, SERVICES_SECTION, name, node);
                }
            }
            Node::Map(pairs) if path == OUTBOUND_SECTION => {
                for (key, node) in pairs {
                    self.targets(key, node);
                }
            }
            Node::Map(pairs) => {
                for (key, node) in pairs {
                    self.leaf(&format!("{path}.{}", key.value), key, node);
                }
            }
            _ => self.refuse(path, node.referenced, "must be a mapping of settings", None),
        }
    }

    /// Reads a key of the `outbound` section, which must be `targets`.
    fn targets(&mut self, key: &Spanned<String>, node: &Spanned<Node>) {
        let path = format!("{OUTBOUND_SECTION}.{}", key.value);
        if path != TARGETS_PATH {
            let input_location = self.input_location(&path, key.referenced);
            return self.collector.unknown(&path, input_location);
        }
        match &node.value {
            Node::Nothing => {}
            Node::Map(pairs) => {
                for (name, node) in pairs {
                    self.named(Named::Target, TARGETS_PATH, name, node);
                }
            }
            _ => self.refuse(&path, node.referenced, "must be a mapping of names", None),
        }
    }

    /// Reads a service or a target: its name and its settings.
    fn named(&mut self, named: Named, section: &str, name: &Spanned<String>, node: &Spanned<Node>) {
        let path = format!("{section}.{}", name.value);
        let input_location = self.input_location(&path, name.referenced);
        self.collector.add_name(named, &name.value, input_location);
        self.settings_of(&path, node);
    }

    /// Reads the settings of one service or target.
    fn settings_of(&mut self, path: &str, node: &Spanned<Node>) {
        match &node.value {
            Node::Nothing => {}
            Node::Map(pairs) => {
                for (key, node) in pairs {
                    self.leaf(&format!("{path}.{}", key.value), key, node);
                }
            }
            _ => self.refuse(path, node.referenced, "must be a mapping of settings", None),
        }
    }

    fn leaf(&mut self, path: &str, key: &Spanned<String>, node: &Spanned<Node>) {
        let Some(target) = Target::find(path) else {
            let input_location = self.input_location(path, key.referenced);
            return self.collector.unknown(path, input_location);
        };
        let text = match &node.value {
            Node::Nothing => return,
            Node::List(items) if target.kind().is_list() => {
                let texts: Option<Vec<&str>> = items.iter().map(|item| self.scalar(item)).collect();
                texts
                    .map(|texts| texts.join(","))
                    .ok_or("must be a list of single values")
            }
            Node::List(_) => Err("must be one value, not a list"),
            Node::Map(_) if target.kind().is_list() => {
                Err("must be one value or a list, not a mapping")
            }
            Node::Map(_) => Err("must be one value, not a mapping"),
            Node::Text(_) | Node::Plain(_) => Ok(self.scalar(node).unwrap_or_default().to_owned()),
        };
        match text {
            Ok(text) => {
                let input_location = self.input_location(path, node.referenced);
                self.collector.add(target, &text, input_location);
            }
            Err(reason) => self.refuse(path, node.referenced, reason, None),
        }
    }

    /// The text of a single value, as it was typed.
    fn scalar<'n>(&self, node: &'n Spanned<Node>) -> Option<&'n str>
    where
        'a: 'n,
    {
        match &node.value {
            Node::Text(text) => Some(text),
            Node::Plain(parsed) => Some(self.typed(node.defined).unwrap_or(parsed)),
            Node::Nothing | Node::List(_) | Node::Map(_) => None,
        }
    }

    /// The source text of a plain scalar.
    fn typed(&self, location: Location) -> Option<&'a str> {
        let span = location.span();
        let start = usize::try_from(span.byte_offset()?).ok()?;
        let end = start.checked_add(usize::try_from(span.byte_len()?).ok()?)?;
        let text = self.text.get(start..end)?.trim();
        (!text.is_empty()).then_some(text)
    }

    fn input_location(&self, written: &str, location: Location) -> InputLocation {
        let line = location.line();
        let column = location.column();
        let origin = Origin::File {
            path: self.name.to_owned(),
            line,
            column,
        };
        InputLocation {
            written: written.to_owned(),
            origin,
            layer: self.layer,
        }
    }

    fn refuse(&mut self, path: &str, location: Location, reason: &str, hint: Option<&str>) {
        let InputLocation {
            written, origin, ..
        } = self.input_location(path, location);
        self.collector.problems.push(Problem {
            code: "config.wrong_type",
            key: written,
            origin,
            given: None,
            reason: reason.to_owned(),
            hint: hint.map(str::to_owned),
        });
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a setting")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Nothing)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Nothing)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(Node::Plain(value.to_string()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            if list.len() >= ENTRIES_MAX {
                return Err(A::Error::custom("a list has too many items"));
            }
            list.push(item);
        }
        Ok(Node::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut pairs = Vec::new();
        while let Some(pair) = map.next_entry()? {
            if pairs.len() >= ENTRIES_MAX {
                return Err(A::Error::custom("a mapping has too many keys"));
            }
            pairs.push(pair);
        }
        Ok(Node::Map(pairs))
    }
}
