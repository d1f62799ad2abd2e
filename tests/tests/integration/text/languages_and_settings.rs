//! Verifies tokenization, online changes of `text_index`, and the validation of text searches.

#![allow(clippy::unwrap_used)]

use atoll_proto::types::limits::{MAX_SEARCH_TEXT_BYTES, MAX_VALUE_BYTES};
use cluster_tests::data::bm25;
use cluster_tests::data::oracle::hit_ids;
use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};

/// The quote and the operators in the path have no special meaning.
const URL: &str = "example.org/it's&a:b!(c)*";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_search_follows_the_collection_settings() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("text_settings").workers(2) };
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    check_online_changes(&client).await;
    check_tokenization(&client).await;
    check_reference_collection(&client).await;
    check_validation(&client).await;
    cluster.finish(&[]).await;
}

/// Writes pairs of a key and a value, each to the namespace that is named like its key.
async fn write(client: &TestClient, collection: &str, values: &[(&str, &str)]) -> Vec<Value> {
    let entries: Vec<Value> =
        values.iter().map(|(key, value)| json!({"namespace": key, "key": key, "value": value})).collect();
    keyword::post(client, collection, "entries", &json!({"entries": entries})).await.expect(200);
    entries
}

/// Returns the sorted keys of the hits. Asserts that an exact search has the same hits and scores.
async fn find(client: &TestClient, collection: &str, text: &str) -> Vec<String> {
    let body = json!({"mode": "keyword", "text": text, "all": true, "include": ["vector"]});
    let response = keyword::search(client, collection, &body).await;
    let exact = keyword::search(client, collection, &with(&body, json!({"exact": true}))).await;
    assert_eq!(response["hits"], exact["hits"], "{text}");
    assert_eq!(response["short_reason"], "fewer_matches", "{text}");
    let mut keys: Vec<String> = hit_ids(&response).into_iter().map(|(_, key)| key).collect();
    keys.sort();
    keys
}

/// A change applies to the next search, whether or not the agents have built the new index.
async fn check_online_changes(client: &TestClient) {
    let path = "/v1/collections/changing";
    client.put(path, &json!({"dimensions": null})).await.expect(201);
    write(client, "changing", &[("a", "the cats"), ("b", "one cat"), ("c", "dogs")]).await;
    let assert_disabled = async || {
        let body = json!({"mode": "keyword", "text": "cats", "all": true});
        let problem = keyword::post(client, "changing", "search", &body).await.expect_problem(422, "validation-failed");
        assert_eq!(problem["errors"][0]["pointer"], "/mode", "{problem}");
        assert_eq!(client.get(path).await.expect(200).json().get("text_index_status"), Some(&Value::Null));
    };
    assert_disabled().await;
    for (text_index, keys) in [(json!({}), &["a", "b"][..]), (json!({"language": "simple"}), &["a"][..])] {
        let info = client.put(path, &json!({"dimensions": null, "text_index": text_index})).await.expect(200).json();
        assert_eq!(info["text_index"]["language"], text_index["language"].as_str().unwrap_or("english"));
        assert!(info["text_index_status"]["state"].is_string(), "{info}");
        assert_eq!(find(client, "changing", "cats").await, keys);
        keyword::wait_until_indexed(client, "changing", "cats").await;
        assert_eq!(find(client, "changing", "cats").await, keys);
    }
    client.put(path, &json!({"dimensions": null})).await.expect(200);
    assert_disabled().await;

    // The index that is turned on again must not lack the writes in between.
    write(client, "changing", &[("a", "birds"), ("c", "cats")]).await;
    client.put(path, &json!({"dimensions": null, "text_index": {"language": "simple"}})).await.expect(200);
    keyword::wait_until_indexed(client, "changing", "cats").await;
    assert_eq!(find(client, "changing", "cats").await, ["c"]);
}

async fn check_tokenization(client: &TestClient) {
    client.put("/v1/collections/words", &json!({"dimensions": null, "text_index": {}})).await.expect(201);
    assert!(find(client, "words", "cat").await.is_empty());
    // Only the start of a long value is indexed, which does not include the last word.
    let mut large: String = (0..200_000).map(|number| format!("w{number} ")).collect();
    large.truncate(MAX_VALUE_BYTES - " omega".len());
    large.push_str(" omega");
    // A term can have many positions, and a long word is cut in both values and queries.
    let long_word = "x".repeat(3_000);
    let repetitive = format!("{long_word} {}", "echo ".repeat(20_000));
    let values = [
        ("cat", "The cats were running"),
        ("dog", "A dog runs"),
        ("doctors", "Ärzte und ΓΙΑΤΡΟΊ"),
        ("stop", "to be or not to be"),
        ("empty", ""),
        ("url", URL),
        ("large", large.as_str()),
        ("repetitive", repetitive.as_str()),
    ];
    write(client, "words", &values).await;
    keyword::wait_until_indexed(client, "words", "cat").await;
    let longest: String = (0..3_000).map(|number| format!("q{number} ")).collect();
    let longest = format!("dog {}", &longest[..MAX_SEARCH_TEXT_BYTES - "dog ".len()]);
    let cases: [(&str, &[&str]); 18] = [
        ("CAT", &["cat"]),
        ("run", &["cat", "dog"]),
        ("cat unknown", &["cat"]),
        ("to be or not", &["stop"]),
        ("\"to be or not\"", &["stop"]),
        ("", &[]),
        ("ärzte", &["doctors"]),
        ("arzte", &["doctors"]),
        ("γιατροί", &["doctors"]),
        ("cat & !dog", &["cat", "dog"]),
        ("ca:* | (\"dog\" <-> ", &["dog"]),
        ("'); \\' \\\\ $1 {cat} \\", &["cat"]),
        (URL, &["url"]),
        ("w7", &["large"]),
        ("omega", &[]),
        ("echo", &["repetitive"]),
        (long_word.as_str(), &["repetitive"]),
        (longest.as_str(), &["dog"]),
    ];
    for (text, keys) in cases {
        assert_eq!(find(client, "words", text).await, keys, "{text}");
    }
}

/// Each group has a copy of a reference collection, but the statistics count each entry once.
async fn check_reference_collection(client: &TestClient) {
    let settings = json!({"dimensions": null, "distribution": "reference", "text_index": {"language": "simple"}});
    client.put("/v1/collections/copied", &settings).await.expect(201);
    let values = [("a", "red fox"), ("b", "red red hen"), ("c", "blue fox"), ("d", "owl"), ("e", "red")];
    let documents = bm25::documents(&write(client, "copied", &values).await);
    keyword::wait_until_indexed(client, "copied", "red").await;
    for (scope, count) in [(json!({"all": true}), 5), (json!({"namespaces": ["a", "b", "c", "d"]}), 4)] {
        let body = with(&scope, json!({"mode": "keyword", "text": "red fox"}));
        let response = keyword::search(client, "copied", &body).await;
        assert_eq!(bm25::compare(&response, &bm25::rank(&documents[..count], "red fox")), Ok(()), "{body}");
    }
}

async fn check_validation(client: &TestClient) {
    let unknown_language = json!({"dimensions": 2, "text_index": {"language": "klingon"}});
    let problem = client.put("/v1/collections/both", &unknown_language).await.expect_problem(422, "validation-failed");
    assert_eq!(problem["errors"][0]["pointer"], "/text_index/language", "{problem}");

    let too_many: Vec<String> = (0..17).map(|number| format!("metadata.f{number}")).collect();
    for fields in [json!([]), json!(["tags"]), json!(["metadata."]), json!(["value", "value"]), json!(too_many)] {
        let settings = json!({"dimensions": 2, "text_index": {"fields": fields}});
        let problem = client.put("/v1/collections/both", &settings).await.expect_problem(422, "validation-failed");
        assert_eq!(problem["errors"][0]["pointer"], "/text_index/fields", "{fields}: {problem}");
    }

    client.put("/v1/collections/both", &json!({"dimensions": 2, "text_index": {}})).await.expect(201);
    client.put("/v1/collections/vectors", &json!({"dimensions": 2})).await.expect(201);
    let keyword_search = json!({"mode": "keyword", "text": "cat", "all": true});
    let hybrid_search = with(&keyword_search, json!({"mode": "hybrid", "vector": [1, 0]}));
    let vector_search = json!({"vector": [1, 0], "all": true});
    let like = json!({"namespace": "n", "key": "k"});
    let too_long = "a".repeat(MAX_SEARCH_TEXT_BYTES + 1);
    // An empty pointer accepts any, for errors that involve several members.
    for (collection, base, extra, pointer) in [
        ("both", &keyword_search, json!({"mode": "fuzzy"}), "/mode"),
        ("both", &keyword_search, json!({"text": null}), "/text"),
        ("both", &keyword_search, json!({"text": "a\0b"}), "/text"),
        ("both", &keyword_search, json!({"text": too_long}), "/text"),
        ("both", &keyword_search, json!({"vector": [1, 0]}), "/vector"),
        ("both", &keyword_search, json!({"like": like}), "/like"),
        ("both", &keyword_search, json!({"fusion": {}}), "/fusion"),
        ("both", &keyword_search, json!({"mode": "vector"}), "/text"),
        ("both", &keyword_search, json!({"match": "most"}), "/match"),
        ("both", &vector_search, json!({"match": "all"}), "/match"),
        ("both", &hybrid_search, json!({"text": null}), "/text"),
        ("both", &hybrid_search, json!({"vector": null}), "/text"),
        ("both", &hybrid_search, json!({"vector": [1]}), "/vector"),
        ("both", &hybrid_search, json!({"like": like}), ""),
        ("both", &hybrid_search, json!({"mode": "vector"}), ""),
        ("both", &hybrid_search, json!({"fusion": {"method": "max"}}), "/fusion/method"),
        ("both", &hybrid_search, json!({"fusion": {"vector_weight": 1.5}}), "/fusion/vector_weight"),
        ("both", &hybrid_search, json!({"fusion": {"vector_weight": -0.1}}), "/fusion/vector_weight"),
        ("vectors", &keyword_search, json!({}), "/mode"),
        ("vectors", &hybrid_search, json!({}), "/mode"),
        ("vectors", &keyword_search, json!({"mode": null}), "/text"),
        ("words", &hybrid_search, json!({}), ""),
    ] {
        let body = with(base, extra);
        for endpoint in ["search", "search/explain"] {
            let response = keyword::post(client, collection, endpoint, &body).await;
            let problem = response.expect_problem(422, "validation-failed");
            assert!(problem["errors"][0]["pointer"].as_str().unwrap().starts_with(pointer), "{body}: {problem}");
        }
    }
    for (collection, base, mode) in [
        ("both", &vector_search, "vector"),
        ("both", &keyword_search, "keyword"),
        ("both", &hybrid_search, "hybrid"),
        ("words", &keyword_search, "keyword"),
    ] {
        let body = with(base, json!({"mode": null}));
        assert_eq!(keyword::search(client, collection, &body).await["mode"], mode, "{collection}: {body}");
    }
    for base in [&keyword_search, &hybrid_search] {
        assert_eq!(keyword::search(client, "both", base).await["hits"], json!([]));
        let no_namespaces = with(base, json!({"all": null, "namespaces": []}));
        assert_eq!(keyword::search(client, "both", &no_namespaces).await["hits"], json!([]));
    }
}
