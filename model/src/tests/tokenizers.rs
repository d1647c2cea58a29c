//! Tests that each family's `tokenizer.json` gives the token ids and the text of `fixtures/tokenizers.txt`. Block keys derive from the ids.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::loading::Folder;
use crate::text::Text;

const TEXTS: [&str; 5] = [
    "The cache's keys, they'RE 1234567 tokens.",
    "  two  spaces\n\n\tand a tab \r\n ",
    "nin\u{303}o Ñandú ﬁn 東京 👨‍👩‍👧",
    "<s>the</s> cache <s>",
    "",
];

/// A byte-level pre-tokenizer that first splits by a regular expression.
fn split(pattern: &str) -> Value {
    json!({"type": "Sequence", "pretokenizers": [
        {"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false},
        {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false},
    ]})
}

/// Numbers the special tokens, then the pieces.
fn vocabulary(pieces: impl Iterator<Item = String>) -> Value {
    let all = ["<s>", "</s>", "<unk>"].map(str::to_owned).into_iter();
    Value::from_iter(all.chain(pieces).zip(0_u32..))
}

/// The sections that differ from the fixture's, for the families whose tokens are bytes.
fn byte_level_families() -> [(&'static str, Value); 6] {
    let pattern = |digits: &str| {
        format!(
            r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{{L}}\p{{N}}]?\p{{L}}+|{digits}| ?[^\s\p{{L}}\p{{N}}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
        )
    };
    let digits = json!({"type": "Sequence", "pretokenizers": [
        {"type": "Digits", "individual_digits": true},
        {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true},
    ]});
    let fixed_length = json!({
        "truncation": {"direction": "Right", "max_length": 4, "strategy": "LongestFirst", "stride": 0},
        "padding": {"strategy": {"Fixed": 64}, "direction": "Right", "pad_to_multiple_of": null, "pad_id": 1, "pad_type_id": 0,
                    "pad_token": "</s>"},
    });
    let qwen = json!({"normalizer": {"type": "NFC"}, "pre_tokenizer": split(&pattern(r"\p{N}"))});
    let llama = json!({"pre_tokenizer": split(&pattern(r"\p{N}{1,3}"))});
    let own = json!({"pre_tokenizer": split(r"\p{L}{1,2}(?=\p{L})|\s")});
    [
        ("gpt2", json!({})),
        ("fixed length", fixed_length),
        ("llama 3", llama),
        ("qwen", qwen),
        ("smollm", json!({"pre_tokenizer": digits})),
        ("own pattern", own),
    ]
}

/// The same for the families whose tokens are pieces of words.
fn piece_families() -> [(&'static str, Value); 4] {
    let letters = || ('a'..='z').map(String::from);
    let pieces = || letters().chain(["▁", "▁t", "he", "▁the"].map(str::to_owned));
    let bytes = (0..=u8::MAX).map(|byte| format!("<0x{byte:02X}>"));
    let bpe = json!({"type": "BPE", "unk_token": "<unk>", "fuse_unk": true, "byte_fallback": true,
                     "vocab": vocabulary(bytes.chain(pieces())), "merges": ["▁ t", "h e", "▁t he"]});
    let decoder = json!({"type": "Sequence", "decoders": [
        {"type": "Replace", "pattern": {"String": "▁"}, "content": " "},
        {"type": "ByteFallback"},
        {"type": "Fuse"},
        {"type": "Strip", "content": " ", "start": 1, "stop": 0},
    ]});
    let metaspace = |scheme: &str, split: bool| json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": split});
    let llama = json!({"model": bpe, "decoder": decoder, "pre_tokenizer": null, "normalizer": {"type": "Sequence", "normalizers": [
        {"type": "Prepend", "prepend": "▁"},
        {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
    ]}});
    let mistral =
        json!({"model": bpe, "decoder": decoder, "pre_tokenizer": metaspace("first", false)});
    let endings = letters().map(|letter| format!("##{letter}"));
    let bert = json!({
        "normalizer": {"type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true, "strip_accents": null, "lowercase": true},
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "model": {"type": "WordPiece", "unk_token": "<unk>", "continuing_subword_prefix": "##", "max_input_chars_per_word": 100,
                  "vocab": vocabulary(letters().chain(endings).chain(["the".to_owned()]))},
        "decoder": {"type": "WordPiece", "prefix": "##", "cleanup": true},
    });
    let scored = ["<s>", "</s>", "<unk>"].map(str::to_owned).into_iter();
    let scored = Vec::from_iter(scored.chain(pieces()).map(|piece| (piece, -1.0)));
    let unigram = json!({
        "normalizer": {"type": "NFKC"},
        "pre_tokenizer": metaspace("always", true),
        "model": {"type": "Unigram", "unk_id": 2, "vocab": scored},
        "decoder": metaspace("always", true),
    });
    [
        ("llama 2", llama),
        ("mistral", mistral),
        ("bert", bert),
        ("unigram", unigram),
    ]
}

#[test]
fn every_family_keeps_its_ids_and_its_text() {
    let mut found = String::new();
    for (family, sections) in byte_level_families().into_iter().chain(piece_families()) {
        let folder = Folder::copy("mistral");
        folder.edit("tokenizer.json", |file| {
            let sections = sections.as_object().unwrap().clone();
            file.as_object_mut().unwrap().extend(sections);
            file["added_tokens"].as_array_mut().unwrap().truncate(2);
        });
        let tokenizer = Text::read(&folder.path(""), usize::MAX).expect(family);
        for text in TEXTS {
            let tokens = tokenizer.encode(text, true).unwrap();
            assert_eq!(tokenizer.encode(text, false).unwrap(), tokens[1..]);
            // Without its last token, a text may end inside a character.
            let decoded = [&tokens[..], &tokens[..tokens.len() - 1]];
            let [whole, cut] = decoded.map(|tokens| json!(tokenizer.decode(tokens).unwrap()));
            writeln!(found, "{family}: {tokens:?} {whole} {cut}").unwrap();
        }
    }
    let golden = include_str!("../../fixtures/tokenizers.txt");
    for (found, golden) in found.lines().zip(golden.lines()) {
        assert_eq!(found, golden);
    }
    assert_eq!(found.lines().count(), golden.lines().count());
}
