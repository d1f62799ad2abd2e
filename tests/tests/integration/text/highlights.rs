//! Verifies the excerpts that a search returns with `"include": ["highlight"]`.

#![allow(clippy::unwrap_used)]

use cluster_tests::SharedCluster;
use cluster_tests::fixtures::keyword::{self, with};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hits_have_an_excerpt_around_the_matching_words() {
    let cluster = SharedCluster::join().await;
    let client = cluster.client();
    let settings = json!({"dimensions": 2, "text_index": {"fields": ["value", "metadata.title"]}});
    let collection = cluster.create_collection("highlights", &settings).await;

    let long = format!("{0}the café refunds orders {0}", "déjà vu 🙂 ".repeat(100));
    let entries = json!([
        {"namespace": "n", "key": "long", "value": long, "vector": [1, 0]},
        {"namespace": "n", "key": "titled", "value": "see below", "metadata": {"title": "Refund policy"}, "vector": [1, 1]},
        {"namespace": "n", "key": "other", "value": "tea at four", "vector": [1, 2]},
        {"namespace": "n", "key": "textless", "vector": [1, 3]},
    ]);
    keyword::post(&client, &collection, "entries", &json!({"entries": entries})).await.expect(200);

    let body = json!({"text": "cafe refund", "vector": [1, 0], "namespaces": ["n"], "include": ["highlight"]});
    let response = keyword::search(&client, &collection, &body).await;
    let hits = response["hits"].as_array().unwrap();
    let highlight = |key: &str| &hits.iter().find(|hit| hit["key"] == key).unwrap()["highlight"];

    assert_eq!(matched_words(highlight("long")), ["café", "refunds"]);
    assert!(highlight("long")["truncated_start"] == true && highlight("long")["truncated_end"] == true);
    assert_eq!(matched_words(highlight("titled")), ["Refund"]);
    assert_eq!(highlight("titled")["field"], "metadata.title");
    assert!(highlight("other")["text"] == "tea at four" && matched_words(highlight("other")).is_empty());
    assert!(highlight("textless").is_null());
    assert!(hits.iter().all(|hit| hit["value"].is_null() && hit["metadata"].is_null()), "{response}");

    // These vector searches fetch the same fields, and so may share a cached result.
    let by_vector = with(&body, json!({"text": null}));
    let excerpt_only = keyword::search(&client, &collection, &by_vector).await;
    assert!(excerpt_only["hits"][0]["value"].is_null() && excerpt_only["hits"][0]["highlight"].is_object());

    let with_value = with(&by_vector, json!({"include": ["highlight", "value"]}));
    assert_eq!(keyword::search(&client, &collection, &with_value).await["hits"][0]["value"], long);

    let list = json!({"namespace": "n", "include": ["highlight"]});
    keyword::post(&client, &collection, "entries/list", &list).await.expect_problem(422, "validation-failed");

    cluster.finish();
}

fn matched_words(highlight: &Value) -> Vec<String> {
    let chars: Vec<char> = highlight["text"].as_str().unwrap().chars().collect();
    let offset = |value: &Value| value.as_u64().unwrap() as usize;
    let word = |range: &Value| chars[offset(&range["start"])..offset(&range["end"])].iter().collect::<String>();

    highlight["matches"].as_array().unwrap().iter().map(word).collect()
}
