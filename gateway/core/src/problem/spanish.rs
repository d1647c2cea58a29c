//! Translates problems and task failures into Spanish, with the texts of the catalogue of errors.
//!
//! A text that ends in a colon is followed by the particulars of the request, and never by English. They are the translation of the
//! English text, if `spanish_details.txt` has a pattern for it, and otherwise the names and numbers in that text.

use ultrakv_base::errors;

/// One line per English text, with its translation. `{}` stands for a name or number, and a final `{*}` for a text to translate.
const DETAILS: &str = include_str!("spanish_details.txt");
/// The most texts within each other, as in a step's failure within a run's.
const DEPTH_MAX: usize = 4;
/// The most names and numbers that are taken from a text.
const NAMES_MAX: usize = 12;

/// A code's Spanish message and hint.
fn texts(code: &str) -> Option<[&'static str; 2]> {
    let row = errors::row(code);
    (!row.spanish_detail.is_empty()).then_some([row.spanish_detail, row.spanish_hint])
}

/// Translates a problem's detail and hint to Spanish; `None` for a code without a translation.
pub fn translate(code: &str, [detail, hint]: [&str; 2]) -> Option<[String; 2]> {
    let [what, advice] = texts(code)?;
    Some([
        joined(what, detail, DEPTH_MAX),
        joined(advice, hint, DEPTH_MAX),
    ])
}

fn joined(text: &str, english: &str, depth: usize) -> String {
    let Some(bare) = text.strip_suffix(':') else {
        return text.to_owned();
    };
    match particulars(english, depth) {
        particulars if bare.contains(&particulars) => bare.to_owned(),
        particulars => format!("{text} {particulars}"),
    }
}

/// What an English text says about the particular request, in Spanish; it may be empty.
fn particulars(english: &str, depth: usize) -> String {
    let Some(depth) = depth.checked_sub(1) else {
        return names_in(english);
    };
    // A step's failure is `CODE: DETAIL; HINT`.
    if let Some((code, rest)) = english.split_once(": ")
        && let Some([what, advice]) = texts(code)
    {
        let (detail, hint) = rest.split_once("; ").unwrap_or((rest, ""));
        return [joined(what, detail, depth), joined(advice, hint, depth)].join("; ");
    }
    let mut patterns = DETAILS.lines().filter_map(|line| line.split_once(" | "));
    let translated =
        patterns.find_map(|(pattern, spanish)| filled(pattern, spanish, english, depth));
    translated.unwrap_or_else(|| names_in(english))
}

/// Fills the gaps of `spanish` with what `english` has in those of `pattern`, if it matches.
fn filled(pattern: &str, spanish: &str, english: &str, depth: usize) -> Option<String> {
    let head = pattern.strip_suffix("{*}");
    let mut literals = head.unwrap_or(pattern).split("{}");
    let mut translations = spanish.trim_end_matches("{*}").split("{}");
    let mut rest = english.strip_prefix(literals.next()?)?;
    let mut text = translations.next()?.to_owned();
    for literal in literals {
        let (gap, after) = if literal.is_empty() {
            (rest, "")
        } else {
            rest.split_once(literal)?
        };
        text.push_str(gap);
        text.push_str(translations.next()?);
        rest = after;
    }
    if head.is_none() {
        return rest.is_empty().then_some(text);
    }
    Some(joined(text.trim_end(), rest, depth))
}

/// The parts of a text that belong to no language: what it quotes, and its numbers, paths and identifiers.
fn names_in(english: &str) -> String {
    // The JSON parser's messages end with a position.
    let (english, position) = english.rsplit_once(" at line ").unwrap_or((english, ""));
    let position = position.split_once(" column ");
    let mut names = Vec::new();
    for (index, part) in english.split(['`', '"']).enumerate() {
        if index % 2 == 1 {
            names.push(format!("`{part}`"));
            continue;
        }
        let words = part.split_whitespace();
        let words = words.map(|word| word.trim_matches(['(', ')', ',', '.', ':', ';', '?']));
        let is_name =
            |word: &&str| word.contains(|it: char| !it.is_ascii_alphabetic() && !"-'".contains(it));
        names.extend(words.filter(is_name).map(str::to_owned));
    }
    names.truncate(NAMES_MAX);
    if let Some((line, column)) = position
        && let (Ok(line), Ok(column)) = (line.parse::<u64>(), column.parse::<u64>())
    {
        names.push(format!("línea {line}, columna {column}"));
    }
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn particulars_are_kept_without_english() {
        for (code, english, expected) in [
            (
                "body_too_large",
                "the body is larger than 9 bytes",
                "el cuerpo es demasiado grande: el límite es de 9 bytes",
            ),
            (
                "backup_storage",
                "cannot write `a b` to /srv (os error 28)",
                "ha fallado el almacenamiento de las copias de seguridad: `a b`, /srv, 28",
            ),
            (
                "json_invalid",
                "the body is not JSON: EOF at line 1 column 9",
                "el cuerpo no es JSON: línea 1, columna 9",
            ),
            (
                "route_unknown",
                "there is no such route on this listener",
                "no existe esa ruta",
            ),
            (
                "task_not_paused",
                "the task is not paused",
                "la tarea no está en pausa",
            ),
            (
                "expression_failed",
                "step `check`: `amount > 1000`: the text `9 €` is not a plain number; send one such as 2500.50",
                "una expresión falló: paso `check`: `amount > 1000`: el texto `9 €` no es un número simple;",
            ),
            (
                "step_failed",
                "step `call`: call_refused: `crm` responded with 404 Not Found; correct the step",
                "un paso falló: paso `call`: el servidor rechazó la llamada: `crm`, 404;",
            ),
        ] {
            let [detail, _] = translate(code, [english, ""]).expect(code);
            assert_eq!(detail.split_inclusive(';').next(), Some(expected));
        }
        assert_eq!(translate("no_such_code", ["", ""]), None);
    }

    #[test]
    fn no_code_repeats_an_english_sentence() {
        let english = "the server would rather not; ask again later";
        for code in errors::CATALOGUE
            .keys()
            .filter(|code| texts(code).is_some())
        {
            for text in translate(code, [english; 2]).expect(code) {
                assert!(
                    !text.is_empty() && !text.contains("rather") && !text.ends_with(':'),
                    "{code}: {text}"
                );
            }
        }
    }

    #[test]
    fn each_pattern_has_the_gaps_of_its_translation() {
        for line in DETAILS.lines() {
            let (english, spanish) = line.split_once(" | ").expect(line);
            let gaps = |text: &str| (text.matches("{}").count(), text.ends_with(": {*}"));
            assert_eq!(gaps(english), gaps(spanish), "{line}");
        }
    }
}
