#![allow(clippy::unwrap_used)]

use super::*;
use crate::{Occurrences, PhraseMatcher, Tokens};
use atoll_proto::api::text::TextLanguage;
use atoll_proto::internal::index::{KeywordQuery, WeightedTerm};
use proptest::prelude::*;
use serde_json::json;

const LANGUAGES: &str = "simple arabic armenian basque catalan danish dutch english finnish french german greek \
    hindi hungarian indonesian irish italian lithuanian nepali norwegian portuguese romanian russian serbian spanish \
    swedish tamil turkish yiddish";

fn analyzer(settings: Value) -> Analyzer {
    Analyzer::new(&serde_json::from_value(settings).unwrap())
}

fn score(analyzer: &Analyzer, document: &Document, text: &str, mode: MatchMode) -> Option<f64> {
    let ParsedQuery { terms, required } = analyzer.parse_query(text, mode);
    let terms = terms.into_iter().map(|term| WeightedTerm { term, idf: 1.0 }).collect();

    document.score(&KeywordQuery { terms, required, average_length: 5.0 })
}

fn finds(analyzer: &Analyzer, value: &str, text: &str) -> bool {
    score(analyzer, &analyzer.analyze_entry(Some(value), None), text, MatchMode::Any).is_some()
}

#[test]
fn every_word_that_a_reader_sees_is_found() {
    let cases = [
        ("bug in src/billing/invoice.py", "invoice.py"),
        ("see report.pdf", "report"),
        ("java.lang.NullPointerException", "NullPointerException"),
        ("java.lang.NullPointerException", "pointer"),
        ("knows Python/Django", "django"),
        ("ticket INV-20417", "20417"),
        ("ticket INV20417", "INV-20417"),
        ("https://wiki.example.org/setup/printer?lang=en", "printer"),
        ("<p class=\"x\">refund</p>", "refund"),
        ("set max_rows = 5", "maxRows"),
        ("send an e-mail", "email"),
        ("with hyphen-\n  ation", "hyphenation"),
        ("with hyphen\u{ad}\nation", "hyphenation"),
        ("an eﬃcient ﬁlter", "efficient"),
        ("costs 1,000 euros", "1000"),
        ("**bold**:smile:@anna", "anna"),
        ("l’hôtel", "hotel"),
        ("earlier results¹² show", "results"),
        ("vitamin D", "d"),
        ("timeout after 500ms", "500"),
        ("a 10x speedup", "10"),
        ("runs PostgreSQL16", "postgresql"),
        ("an iPhone15Pro", "iphone"),
        ("熟悉C#和Java", "c#"),
        ("LIKE '%2024%'", "2024"),
        ("my%20report%0Anext", "next"),
        ("line\\nerror", "error"),
        ("\u{1b}[1;32minfo", "info"),
        ("1,100,200", "100"),
        ("my to do list", "to-do"),
        ("a 5 V supply", "\"5V\""),
        ("upgrade to v1.2.3", "\"1.2.3\""),
        ("Mr Obrien", "O’Brien"),
        ("made in the U.S.A.", "usa"),
        ("/files/my%20caf%C3%A9%2Fmenu.pdf", "café"),
        ("/files/my%20caf%C3%A9%2Fmenu.pdf", "menu"),
        ("call the IT desk", "IT"),
        ("the café in Zürich", "cafe"),
        ("the cafe\u{301} in Zürich", "café"),
        ("the café in Zürich", "zurich"),
        ("Jose called", "José"),
        ("我们明天在北京开会", "北京"),
        ("我们明天在北\n京开会", "北京"),
        ("我们用Docker部署服务", "docker"),
        ("我的猫很好", "猫"),
        ("⼤学", "大学"),
        ("東京でﾃﾞｰﾀを見る", "データ"),
        ("서울에서 회의를 합니다", "서울"),
        ("\u{1109}\u{1165}\u{110b}\u{116e}\u{11af}\u{110b}\u{1166}", "서울"),
        ("ฉันรักภาษาไทย", "ภาษา"),
    ];

    for language in ["english", "simple"] {
        let analyzer = analyzer(json!({"language": language}));
        for (value, text) in cases {
            assert!(finds(&analyzer, value, text), "{language}: {text} in {value}");
        }
    }
}

#[test]
fn different_words_are_not_found() {
    let english = analyzer(json!({}));

    for (value, text) in [
        ("北方的京剧", "北京"),
        ("pi is 3.14", "314"),
        ("it will rain", "wills"),
        ("the end", "the start"),
        ("written in C", "C++"),
        ("written in C#", "C"),
        ("page 53", "p53"),
        ("12,50 euros", "1250"),
        ("1,000,000", "1000"),
        ("version 11 windows", "«Windows 11»"),
        ("3 printers", "3D"),
        ("what's new", "what's broken"),
    ] {
        assert!(!finds(&english, value, text), "{text} in {value}");
    }
}

#[test]
fn whole_identifier_outranks_its_scattered_words() {
    let analyzer = analyzer(json!({}));
    let score_of = |value, text| score(&analyzer, &analyzer.analyze_entry(Some(value), None), text, MatchMode::Any);

    assert!(score_of("bug in src/billing/invoice.py", "invoice.py") > score_of("py invoice", "invoice.py"));
    assert!(score_of("version 1.2.3", "1.2.3") > score_of("version 3.2.1", "1.2.3"));
    assert!(score_of("after 500ms", "500ms") > score_of("ms 500", "500ms"));
}

#[test]
fn stemming_works_with_and_without_accents() {
    for (language, value, text) in [
        ("french", "elles sont mangées", "manger"),
        ("portuguese", "as informações gerais", "\"informação\""),
        ("portuguese", "a informacao geral", "\"informação\""),
        ("german", "die Häuser", "haus"),
        ("german", "sehr schön", "schön"),
        ("russian", "красивый дом", "красивая"),
        ("turkish", "IŞIK İstanbul", "ışık"),
    ] {
        let analyzer = analyzer(json!({"language": language}));
        let document = analyzer.analyze_entry(Some(value), None);
        assert!(score(&analyzer, &document, text, MatchMode::All).is_some(), "{text} in {value}");
    }
}

#[test]
fn accents_distinguish_words_if_folding_is_off() {
    let analyzer = analyzer(json!({"language": "simple", "fold_accents": false}));

    assert!(finds(&analyzer, "ma\u{301}", "MÁ"));
    assert!(!finds(&analyzer, "má", "mà"));
}

#[test]
fn quoted_words_are_a_required_phrase() {
    let analyzer = analyzer(json!({}));

    assert!(finds(&analyzer, "we moved to New York last spring", "\"New York\" cafe"));
    assert!(!finds(&analyzer, "new cafe in York", "“New York” cafe"));
    assert!(finds(&analyzer, "To be, or not to be", "\"to be or not\" hamlet"));
    assert!(!finds(&analyzer, "a cafe near York", "\"cafe in York\""));
    assert!(finds(&analyzer, "a large screen", "24\" screen or 27\" monitor"));
    assert!(finds(&analyzer, "new cafe", "\"new york"));
}

#[test]
fn joined_and_split_spellings_match_each_other() {
    let spellings = [
        ("e-mail", "email"),
        ("hyphen-\nation", "hyphenation"),
        ("500ms", "500 ms"),
        ("iPhone15", "iPhone 15"),
        ("getUserById", "get user by id"),
        ("getUserById", "get_user_by_id"),
        ("JavaScript", "javascript"),
        ("O'Brien", "obrien"),
        ("U.S.A.", "USA"),
        ("U.S.", "US"),
        ("1,000,000", "1000000"),
        ("iPhone15", "iphone 15"),
        ("results¹²", "results"),
        ("aaBbCcDdEeFfGgHhIiJjKkLlMmNnOoPpQqRr", "aabbccddeeffgghhiijjkkllmmnnooppqqrr"),
    ];

    for language in ["english", "simple"] {
        let analyzer = analyzer(json!({"language": language}));
        for (written, typed) in spellings.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
            let document = analyzer.analyze_entry(Some(&format!("red {written} blue green")), None);
            let is_found = |text: String, mode| score(&analyzer, &document, &text, mode).is_some();
            let case = format!("{language}: {typed} in {written}");

            assert!(is_found(format!("\"red {typed} blue\""), MatchMode::Any), "{case}");
            assert!(is_found(format!("green {typed}"), MatchMode::All), "{case}");
            assert!(!is_found(format!("\"red {typed} green\""), MatchMode::Any), "{case}");
        }
    }
}

#[test]
fn phrase_matches_consecutive_parts_in_their_order() {
    let analyzer = analyzer(json!({}));

    assert!(finds(&analyzer, "at 2026-03-01T16:00:00Z", "\"2026-03-01\""));
    assert!(finds(&analyzer, "a NullPointerException", "\"null pointer\""));
    assert!(!finds(&analyzer, "at 2026-03-02T01:00:00Z", "\"2026-03-01\""));
    assert!(!finds(&analyzer, "a NullPointerException", "\"pointer null\""));
    assert!(!finds(&analyzer, "set max_rows", "\"set rows\""));
    assert!(!finds(&analyzer, "very good", "\"very very good\""));
}

#[test]
fn mode_all_requires_every_word_but_stop_words() {
    let analyzer = analyzer(json!({}));
    let document = analyzer.analyze_entry(Some("invoices in billing/main.py"), None);

    assert!(score(&analyzer, &document, "the invoice.py", MatchMode::All).is_some());
    assert!(score(&analyzer, &document, "invoice refund", MatchMode::All).is_none());
    assert!(score(&analyzer, &document, "invoiceMain", MatchMode::All).is_none(), "parts must be adjacent");
    assert!(score(&analyzer, &document, "in or", MatchMode::All).is_none(), "there are only stop words");
}

#[test]
fn metadata_fields_are_indexed_and_phrases_do_not_span_them() {
    let analyzer = analyzer(json!({"fields": ["value", "metadata.title", "metadata.a.\"b.c\""]}));
    let metadata = json!({"title": "Refund policy", "a": {"b.c": ["red", "wine", 7]}, "other": "secret"});
    let document = analyzer.analyze_entry(Some("full text"), Some(&metadata.to_string()));
    let is_found = |text| score(&analyzer, &document, text, MatchMode::Any).is_some();

    assert_eq!(["refund", "wine", "7", "\"refund policy\""].map(is_found), [true; 4]);
    assert_eq!(["secret", "\"text refund\"", "\"red wine\""].map(is_found), [false; 3]);
}

#[test]
fn output_is_linear_in_repetitive_input() {
    let analyzer = analyzer(json!({}));

    for unit in ["a_", "aB", "x.", "北", "e\u{301}", "\u{301}", "-\n", "\u{fdfa}"] {
        let value = format!("x{}", unit.repeat(50_000));
        let document = analyzer.analyze_entry(Some(&value), None);
        assert!(document.encoded().len() <= 8 * value.len(), "{unit}");
    }
}

/// A failure means that saved indexes have other terms. Raise `ANALYZER_VERSION`.
#[test]
fn terms_are_those_of_the_analyzer_version() {
    let document = analyzer(json!({})).analyze_entry(Some("The generously caféd getUser.py 北京"), None);

    assert_eq!(crate::ANALYZER_VERSION, 2);
    assert_eq!(document.encoded(), "\n!the\ngenerous\ncafe cafed\nget\nuser  getus\npy   getuserpi\n北\n京  北京");
}

/// Counts the reads of positions in the document `a a a …`.
struct CountedReads(usize);

impl Occurrences for CountedReads {
    fn has_term(&mut self, _: usize) -> bool {
        true
    }

    fn read_positions(&mut self, _: usize) -> Vec<u32> {
        self.0 += 1;
        (1..=50_000).map(|end| crate::phrase::pack_position(end, 1)).collect()
    }
}

#[test]
fn repeated_term_of_a_phrase_is_read_once() {
    let query = analyzer(json!({})).parse_query(&format!("\"{}\"", "a ".repeat(128)), MatchMode::Any);
    let mut reads = CountedReads(0);

    assert!(PhraseMatcher::new(&query.required).matches(&mut reads));
    assert_eq!(reads.0, 1);
}

proptest! {
    #[test]
    fn phrase_of_plain_words_matches_like_a_substring(text in "([xy] ){0,200}", phrase in "([xy] ){1,9}") {
        let analyzer = analyzer(json!({"language": "simple"}));

        prop_assert_eq!(finds(&analyzer, &text, &format!("\"{phrase}\"")), text.contains(&phrase));
    }

    #[test]
    fn any_text_contains_itself_as_a_phrase(
        text in prop_oneof![any::<String>(), "[a-cA-C0-9é北京ก\u{e31}\u{301}\u{ad}² ._%+#',\n-]{0,40}"],
        language in prop::sample::select(LANGUAGES.split_whitespace().collect::<Vec<_>>()),
    ) {
        let language: TextLanguage = serde_json::from_value(json!(language)).unwrap();
        let analyzer = Analyzer::new(&TextIndexSettings { language, ..TextIndexSettings::default() });
        let text = text.replace(['"', '“', '”', '„', '«', '»'], " ");

        let document = analyzer.analyze_entry(Some(&text), None);
        let has_terms = Tokens::new(document.encoded()).next().is_some();

        // Tantivy stores the differences between a term's positions.
        prop_assert!(Tokens::new(document.encoded()).map(|(position, _)| position).is_sorted());
        prop_assert_eq!(document.length() > 0, has_terms);
        prop_assert_eq!(score(&analyzer, &document, &format!("\"{text}\""), MatchMode::All).is_some(), has_terms);
    }
}
