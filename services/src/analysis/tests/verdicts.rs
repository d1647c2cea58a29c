//! Tests of the verdicts that callers act on: copies and noise are found, and ordinary writing is not flagged.

use super::text;
use crate::analysis::{Options, Rating, analyze, containment, quality, similarity, unaccented};

const BAKERY: &str = "La panadería abrió en otoño junto a la estación. Cada mañana, su dueña amasa el pan con harina de la región y \
    lo vende antes del mediodía. Los sábados también enseña el oficio a los niños del barrio.";
const HARBOUR: &str = "El puerto recibió ayer tres barcos de carga. La niebla retrasó la descarga hasta la tarde, y los camiones \
    esperaron en la carretera. La autoridad portuaria promete más grúas para el año que viene.";
const LIBRARY: &str = "The library will close for two weeks in March while the roof is repaired. Readers can return books at the \
    town hall, and no fines are charged in that time. We're sorry for the trouble.";
const GARDEN: &str = "Plant the beans after the last frost, a hand apart, in a sunny bed. Water them in the morning. When the first \
    flowers open, give each plant a pole to climb and pick the pods while they are young.";
/// Legitimate texts that repeat phrases or have odd words, and that the analysis must not flag for it.
const ORDINARY: [&str; 14] = [
    BAKERY,
    HARBOUR,
    LIBRARY,
    GARDEN,
    "Thanks, see you on Monday.",
    "Gracias, hasta el lunes.",
    "Poverty, liberty and property.",
    "Know your strengths.",
    "We support HTTP, HTTPS, SMTP and HTML.",
    "- 2 cups of flour\n- 2 cups of milk\n- 2 cups of sugar\n- 3 eggs\n- a pinch of salt",
    "Lunes: de 9 a 14 horas.\nMartes: de 9 a 14 horas.\nJueves: de 9 a 14 horas.\nViernes: de 9 a 14 horas.",
    "| plan | backup | support |\n|---|---|---|\n| free | no | no |\n| team | yes | no |\n| firm | yes | yes |",
    "fn width(&self) -> usize {\n    self.right - self.left\n}\n\nfn height(&self) -> usize {\n    self.bottom - self.top\n}",
    "We will build the school this year. We will build the bridge next year. We will build the road when the money comes.",
];

fn is_redundant(raw: &str) -> bool {
    let found = analyze(&text(raw), &Options::default());
    found.expect("good options").is_redundant
}

fn rating(raw: &str) -> Rating {
    let found = quality(&text(raw), &Options::default());
    found.expect("good options").quality_rating
}

fn contained(raw: &str, sources: &[&str]) -> (f64, Vec<f64>) {
    let sources = Vec::from_iter(sources.iter().map(|source| text(source)));
    let found = containment(&text(raw), &sources, &Options::default()).expect("good options");
    (found.overall, found.by_source)
}

#[test]
fn a_passage_copied_from_a_longer_text_is_contained_in_it() {
    let source = [HARBOUR, BAKERY, LIBRARY, GARDEN].join("\n\n");
    assert_eq!(
        contained(BAKERY, &[LIBRARY, &source]),
        (1.0, vec![0.0, 1.0])
    );
    assert_eq!(
        contained(&unaccented(BAKERY).to_uppercase(), &[&source]).0,
        1.0
    );
    assert!(contained(&BAKERY.replace("otoño", "abril"), &[&source]).0 > 0.95);
    assert!(contained(&source, &[BAKERY]).0 < 0.3);
    assert!(contained(BAKERY, &[HARBOUR]).0 < 0.1);
    assert_eq!(contained("............", &["!!!!!!!!!!!!"]).0, 0.0);
    let (overall, each) = contained(&format!("{LIBRARY} {GARDEN}"), &[LIBRARY, GARDEN]);
    assert!(
        overall == 1.0 && each.iter().all(|share| *share < 0.6),
        "{each:?}"
    );
}

#[test]
fn a_paragraph_pasted_twice_is_redundant() {
    for raw in [
        format!("{BAKERY}\n\n{BAKERY}"),
        format!("{BAKERY} {}", unaccented(BAKERY).to_uppercase()),
        format!("{BAKERY}\n{}", BAKERY.replace("harina", "trigo")),
        format!("# News\n\n{LIBRARY}\n\n{GARDEN}\n\n{LIBRARY}\n\n{HARBOUR}"),
        format!("{HARBOUR}\n{BAKERY}\n{GARDEN}\n{BAKERY}"),
        "Quien mucho abarca poco aprieta. ".repeat(2),
        "buy milk and bread today\n".repeat(2),
    ] {
        assert!(is_redundant(&raw), "{raw}");
    }
}

#[test]
fn case_accents_and_apostrophes_do_not_make_another_text() {
    for (one, other) in [
        (BAKERY, unaccented(BAKERY)),
        (BAKERY, unaccented(BAKERY).to_uppercase()),
        (LIBRARY, LIBRARY.replace('\'', "’")),
    ] {
        assert_ne!(one, other);
        let found =
            similarity(&text(one), &text(&other), &Options::default()).expect("good options");
        assert_eq!((found.similarity_score, found.word_similarity), (1.0, 1.0));
    }
}

#[test]
fn noise_is_rated_low() {
    for raw in [
        "sdfg hjkl poiu. xcvb lkjh rewq.",
        "kjsdhf wkejrh sdkfjh. Aksjdh qwoeiu zmxncb.",
        "The sdfg of a hjkl is xcvb. It was lkjh and qwer.",
        "aaaaaa bbbbbb cccccc dddddd",
        "xkqpwjfuelrtzvbnm",
    ] {
        assert_eq!(rating(raw), Rating::Poor, "{raw}");
    }
    for raw in [
        "blorf snarg wibble. Frop glim zonta.",
        "8271 9930 1145 7702 3318",
        "a7f3 k2x9 0pq1 zz81 m4n6",
        "The of and to. In is it you that.",
    ] {
        assert!(rating(raw) <= Rating::Fair, "{raw}");
    }
    assert!(rating("фыва олдж йцук. ячсм енгш") < Rating::Excellent);
}

#[test]
fn ordinary_writing_is_not_flagged() {
    for raw in ORDINARY {
        assert!(!is_redundant(raw), "{raw}");
        assert!(rating(raw) > Rating::Poor, "{raw}");
    }
    assert!(!is_redundant(&ORDINARY.join("\n\n")));
    for raw in [BAKERY, HARBOUR, LIBRARY, GARDEN] {
        assert_eq!(rating(raw), Rating::Excellent, "{raw}");
    }
    for raw in [
        "Le port a reçu trois navires dans la nuit.",
        "Вчера в порт пришли три корабля.",
    ] {
        assert_eq!(rating(raw), Rating::Good, "{raw}");
    }
}
