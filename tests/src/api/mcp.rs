//! Calls the tools of the MCP endpoint.

use crate::api::client::{TestClient, TestResponse};
use http::Method;
use serde_json::Value;

/// Calls a tool with `arguments` as JSON text, and returns the HTTP response.
pub async fn send(client: &TestClient, tool: &str, arguments: &str) -> TestResponse {
    let params = format!(r#"{{"name":"{tool}","arguments":{arguments}}}"#);
    let message = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{params}}}"#);
    let request = client.request(Method::POST, "/mcp").header("accept", "application/json, text/event-stream");
    request.body("application/json", message).send().await
}

/// Calls a tool. Returns the JSON text of its result, or the text of its error.
pub async fn call(client: &TestClient, tool: &str, arguments: &Value) -> Result<String, String> {
    let response = send(client, tool, &arguments.to_string()).await.expect(200);
    let ToolResponse { result } = serde_json::from_slice(&response.body).expect("the response has a tool's result");
    let [ToolContent { text }] = result.content;
    if result.is_error { Err(text) } else { Ok(text) }
}

#[derive(serde::Deserialize)]
struct ToolResponse {
    result: ToolResult,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct ToolResult {
    content: [ToolContent; 1],
    is_error: bool,
}

#[derive(serde::Deserialize)]
struct ToolContent {
    text: String,
}
