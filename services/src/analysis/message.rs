//! The Spanish and English text of each suggestion.

use super::quality::Suggestion;

/// The language of text that is produced for a reader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OutputLanguage {
    /// Spanish.
    Spanish,
    /// English.
    #[default]
    English,
}

impl Suggestion {
    /// All suggestions for improving a text.
    pub const ALL: [Self; 10] = [
        Self::AddWords,
        Self::AddDetail,
        Self::RemoveRepetition,
        Self::VaryVocabulary,
        Self::ShortenSentences,
        Self::SplitLongestSentence,
        Self::UseSimplerWords,
        Self::SplitParagraphs,
        Self::AvoidCapitals,
        Self::LanguageUnknown,
    ];

    /// A stable, machine-readable code.
    #[must_use]
    pub const fn code(self) -> &'static str {
        self.row().0
    }

    /// The suggestion's text in the given language.
    #[must_use]
    pub const fn message(self, language: OutputLanguage) -> &'static str {
        let (_, spanish, english) = self.row();
        match language {
            OutputLanguage::Spanish => spanish,
            OutputLanguage::English => english,
        }
    }

    const fn row(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::AddWords => (
                "add_words",
                "El texto tiene pocas palabras reales, o ninguna.",
                "The text has few or no real words.",
            ),
            Self::AddDetail => (
                "add_detail",
                "El texto es muy corto: añada detalles o ejemplos.",
                "The text is very short: add details or examples.",
            ),
            Self::RemoveRepetition => (
                "remove_repetition",
                "Hay pasajes que se repiten: deje cada idea una sola vez.",
                "Some passages repeat: say each idea once.",
            ),
            Self::VaryVocabulary => (
                "vary_vocabulary",
                "Se usan siempre las mismas palabras: varíe el vocabulario.",
                "The same words come again and again: vary them.",
            ),
            Self::ShortenSentences => (
                "shorten_sentences",
                "Las frases son largas: procure no pasar de veinte palabras.",
                "Sentences are long: aim at twenty words or fewer.",
            ),
            Self::SplitLongestSentence => (
                "split_longest_sentence",
                "Hay una frase de más de cincuenta palabras: divídala.",
                "One sentence has more than fifty words: split it.",
            ),
            Self::UseSimplerWords => (
                "use_simpler_words",
                "Las palabras son largas: busque otras más sencillas.",
                "Words are long: look for simpler ones.",
            ),
            Self::SplitParagraphs => (
                "split_paragraphs",
                "Los párrafos son largos: dé a cada idea el suyo.",
                "Paragraphs are long: give each idea its own.",
            ),
            Self::AvoidCapitals => (
                "avoid_capitals",
                "Casi todo está en mayúsculas: se lee peor.",
                "Almost everything is in capitals, which reads worse.",
            ),
            Self::LanguageUnknown => (
                "language_unknown",
                "No se reconoce el idioma, así que no se mide la legibilidad: indíquelo si es español o inglés.",
                "The language is not recognised, so readability is not measured: name it if it is Spanish or English.",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_suggestion_has_a_unique_code_and_text_in_both_languages() {
        let codes: BTreeSet<&str> = Suggestion::ALL
            .iter()
            .map(|suggestion| suggestion.code())
            .collect();
        assert_eq!(codes.len(), Suggestion::ALL.len());
        for suggestion in Suggestion::ALL {
            let sent = serde_json::to_string(&suggestion).expect("plain data");
            assert_eq!(sent, format!("\"{}\"", suggestion.code()));
            let (spanish, english) = (
                suggestion.message(OutputLanguage::Spanish),
                suggestion.message(OutputLanguage::English),
            );
            assert!(!spanish.is_empty() && !english.is_empty() && spanish != english);
        }
    }
}
