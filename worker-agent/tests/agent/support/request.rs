//! Sends single HTTP requests, including ones without valid credentials.

use bytes::Bytes;
use cluster_tests::TestClient;

/// Returns the status code and the body, or `None` if no response arrives.
pub(crate) async fn send(method: &str, url: &str, bearer: Option<&str>, body: Option<Vec<u8>>) -> Option<(u16, Bytes)> {
    let uri: http::Uri = url.parse().unwrap();
    let mut client = TestClient::new(&format!("http://{}", uri.authority().unwrap()));
    if let Some(bearer) = bearer {
        client = client.with_key(bearer);
    }
    let request = client.request(method.parse().unwrap(), uri.path_and_query().unwrap().as_str());
    let response = request.body("application/json", body.unwrap_or_default()).try_send().await.ok()?;
    Some((response.status, response.body))
}
