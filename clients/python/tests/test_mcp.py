"""Tests the MCP endpoint with the official client, on a cluster with API keys and an embedder."""

import asyncio
import json
import threading
import uuid
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, TypeVar

import httpx
import httpx2
import pytest
from mcp import Client, MCPError
from mcp.client.streamable_http import streamable_http_client
from mcp.types import TextContent

from tests.conftest import start_cluster

T = TypeVar("T")

TOPICS = [{"cat", "kitten"}, {"train", "railway"}, {"tea"}]
COLLECTIONS: dict[str, dict[str, Any]] = {
    "hybrid": {"dimensions": 3, "embedder": "topics", "text_index": {"language": "english"}},
    "embedded": {"dimensions": 3, "embedder": "topics"},
    "keyword": {"dimensions": 3, "text_index": {"language": "english"}},
    "vectors": {"dimensions": 3},
}
ACCEPT = {"Accept": "application/json, text/event-stream"}
LIST_TOOLS = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}


class Embedder(BaseHTTPRequestHandler):
    """An OpenAI-compatible endpoint whose vectors have one dimension per topic."""

    def do_POST(self) -> None:
        texts = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["input"]
        vectors = [[0.01 + len(topic & set(text.split())) for topic in TOPICS] for text in texts]
        data = [{"index": index, "embedding": vector} for index, vector in enumerate(vectors)]
        body = json.dumps({"data": data}).encode()
        self.send_response_only(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)


@dataclass
class Agent:
    """Makes each call on a new connection. `collection` is the default for the tools' argument."""

    url: str
    key: str | None
    collection: str = "hybrid"
    mode: str = "auto"

    def run(self, action: Callable[[Client], Awaitable[T]]) -> T:
        async def connect() -> T:
            headers = {"Authorization": f"Bearer {self.key}"} if self.key else {}
            async with httpx2.AsyncClient(headers=headers, timeout=120) as http:
                transport = streamable_http_client(self.url, http_client=http)
                async with Client(transport, mode=self.mode) as client:
                    return await action(client)

        return asyncio.run(connect())

    def call(self, tool: str, **arguments: Any) -> Any:
        """Returns the structured result, which the client checks against the output schema."""
        if tool != "list_collections":
            arguments.setdefault("collection", self.collection)
        result = self.run(lambda client: client.call_tool(tool, arguments))
        assert not result.is_error, result.content
        return result.structured_content

    def fail(self, tool: str, **arguments: Any) -> str:
        """Returns the text of the tool error."""
        arguments.setdefault("collection", self.collection)
        result = self.run(lambda client: client.call_tool(tool, arguments))
        assert result.is_error, result.content
        assert isinstance(result.content[0], TextContent)
        return result.content[0].text

    def keys(self, tool: str, **arguments: Any) -> list[str]:
        return [memory["key"] for memory in self.call(tool, **arguments)["memories"]]


@pytest.fixture(scope="module")
def admin() -> Iterator[httpx.Client]:
    """A client of a separate cluster, because an API key would lock out the other tests."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Embedder) as embedder:
        threading.Thread(target=embedder.serve_forever, args=(0.01,), daemon=True).start()
        cluster = start_cluster(
            ATOLL__EMBEDDERS__TOPICS__URL=f"http://127.0.0.1:{embedder.server_port}/v1/embeddings",
            ATOLL__EMBEDDERS__TOPICS__MODEL="topics",
        )
        with cluster as url, httpx.Client(base_url=url, timeout=120) as client:
            client.headers["Authorization"] = f"Bearer {create_agent(client, 'admin').key}"
            for name, settings in COLLECTIONS.items():
                client.put(f"/v1/collections/{name}", json=settings).raise_for_status()
            yield client
        embedder.shutdown()


def create_agent(admin: httpx.Client, access: str, *namespaces: str) -> Agent:
    body = {"name": uuid.uuid4().hex, "access": access, "namespaces": namespaces}
    key = admin.post("/v1/admin/keys", json=body).raise_for_status().json()["key"]
    return Agent(str(admin.base_url.join("/mcp")), key)


@pytest.fixture
def agent(admin: httpx.Client, namespace: str) -> Agent:
    return create_agent(admin, "write", namespace)


@pytest.mark.parametrize("mode", ["auto", "legacy"])
def test_memory_round_trip(agent: Agent, namespace: str, mode: str) -> None:
    agent.mode = mode
    stored = agent.call("store_memory", value="the cat sleeps", metadata={"n": 1}, tags=["pets"])
    cat = stored["key"]
    assert stored == {"namespace": namespace, "key": cat, "status": "created"}
    train = agent.call("store_memory", value="the train is late", key=None)["key"]

    [hit] = agent.call("search_memories", text="kitten", k=1)["memories"]
    assert hit.pop("score") > 0
    assert hit.pop("created_at") == hit.pop("updated_at")
    fields = {"value": "the cat sleeps", "metadata": {"n": 1}, "tags": ["pets"]}
    assert hit == {"namespace": namespace, "key": cat, **fields}
    pets = {"must": [{"field": "tags", "eq": "pets"}]}
    assert agent.keys("search_memories", text="train", filter=pets) == [cat]

    page = agent.call("list_memories", limit=1)
    assert [memory["key"] for memory in page["memories"]] == [train]
    assert agent.keys("list_memories", limit=1, cursor=page["next_cursor"]) == [cat]

    assert agent.call("store_memory", key=cat, value="the cat eats")["status"] == "updated"
    [memory] = agent.call("get_memories", keys=[cat, "missing"])["memories"]
    assert memory["value"] == "the cat eats" and "vector" not in memory
    assert agent.call("delete_memories", keys=[cat, "missing"]) == {"deleted": 1}
    assert agent.keys("search_memories", text="cat") == [train]


def test_server_describes_its_tools_without_a_key_on_an_open_cluster(atoll_url: str) -> None:
    async def describe(client: Client) -> None:
        assert "list_collections" in (client.instructions or "")
        tools = (await client.list_tools()).tools
        assert len(tools) == 8
        for tool in tools:
            writes = tool.name in ("store_memory", "delete_memories")
            assert tool.description and tool.output_schema and tool.annotations
            assert tool.annotations.read_only_hint is not writes
            assert tool.annotations.destructive_hint is writes
            assert all("description" in p for p in tool.input_schema.get("properties", {}).values())
        with pytest.raises(MCPError, match="no such tool"):
            await client.call_tool("drop_everything")

    agent = Agent(f"{atoll_url}/mcp", None)
    agent.run(describe)
    assert agent.call("list_collections")["allowed_namespaces"] == ["*"]


def test_shortened_results_match_their_output_schemas(agent: Agent) -> None:
    value = "filler " * 5_000 + "tea at four"
    agent.call("store_memory", key="long", value=value)

    found = agent.call("search_memories", text="tea", recency=True)
    [hit] = found["memories"]
    assert hit["shortened"] == ["value"] and "tea at four" in hit["excerpt"]
    assert "read_memory" in found["note"]

    first = agent.call("read_memory", key="long")
    second = agent.call("read_memory", key="long", offset=first["next_offset"])
    assert (first["text"] + second["text"], second["next_offset"]) == (value, None)


def test_search_mode_follows_the_collection(agent: Agent) -> None:
    for collection in ("hybrid", "embedded", "keyword"):
        agent.call("store_memory", collection=collection, key="cat", value="the cat sleeps")
        agent.call("store_memory", collection=collection, key="train", value="the train is late")
    # Only the vector ranking knows "railway", and only the keyword ranking knows "late".
    assert agent.keys("search_memories", text="railway", k=1) == ["train"]
    assert agent.keys("search_memories", text="kitten late", k=1) == ["train"]
    assert agent.keys("search_memories", text="kitten late", k=1, mode="vector") == ["cat"]
    assert agent.keys("search_memories", collection="embedded", text="kitten late", k=1) == ["cat"]
    assert agent.keys("search_memories", collection="keyword", text="kitten late") == ["train"]

    agent.collection = "vectors"
    agent.call("store_memory", key="x", value="x", vector=[1, 0, 0])
    agent.call("store_memory", key="y", value="y", vector=[0, 1, 0])
    assert agent.keys("search_memories", text="x", vector=[0.1, 1, 0]) == ["y", "x"]
    assert "embedder" in agent.fail("search_memories", text="x")
    error = agent.fail("store_memory", value="z")
    assert "vectors has no embedder" in error and "`collection` (see list_collections)" in error


def test_scoped_key_cannot_reach_another_tenant(admin: httpx.Client, namespace: str) -> None:
    own, foreign = f"{namespace}:a:notes", f"{namespace}:b"
    agent = create_agent(admin, "write", f"{namespace}:a:*")
    other = create_agent(admin, "write", foreign)
    other.call("store_memory", key="secret", value="the cat is hidden")
    agent.call("store_memory", namespace=own, key="mine", value="the cat is here")

    listed = agent.call("list_collections")
    assert listed["allowed_namespaces"] == [f"{namespace}:a:*"]
    summary = {"name": "keyword", "embeds_text": False, "keyword_search": True, "dimensions": 3}
    assert summary in listed["collections"]
    assert agent.call("list_namespaces")["namespaces"] == [own]
    assert agent.call("list_namespaces", prefix=foreign)["namespaces"] == []
    assert agent.keys("search_memories", text="cat") == agent.keys("list_memories") == ["mine"]
    for error in (
        agent.fail("store_memory", namespace=foreign, key="secret", value="overwritten"),
        agent.fail("search_memories", namespace=foreign, text="cat"),
        agent.fail("search_memories", prefix=namespace, text="cat"),
        agent.fail("list_memories", namespace=foreign),
        agent.fail("list_memories", prefix=namespace),
        agent.fail("get_memories", namespace=foreign, keys=["secret"]),
        agent.fail("delete_memories", namespace=foreign, keys=["secret"]),
    ):
        assert error.startswith("forbidden: ") and "list_collections" in error
    assert other.call("get_memories", keys=["secret"])["memories"][0]["value"].endswith("hidden")
    assert f"{namespace}:a:*" in agent.fail("store_memory", value="no namespace")


def test_key_with_several_patterns_searches_them_or_names_them(
    admin: httpx.Client, namespace: str
) -> None:
    first, second = f"{namespace}:1", f"{namespace}:2"
    agent = create_agent(admin, "write", first, second)
    for name in (first, second):
        agent.call("store_memory", namespace=name, key=name, value="tea")
    assert sorted(agent.keys("search_memories", text="tea")) == [first, second]
    mixed = create_agent(admin, "read", first, f"{second}*")
    assert f"{first}, {second}*" in mixed.fail("search_memories", text="tea")
    assert mixed.keys("search_memories", text="tea", prefix=second) == [second]


def test_read_only_key_cannot_write(admin: httpx.Client, agent: Agent, namespace: str) -> None:
    agent.call("store_memory", key="tea", value="tea at four")
    reader = create_agent(admin, "read", namespace)
    assert "requires write access" in reader.fail("store_memory", value="tea at five")
    assert "requires write access" in reader.fail("delete_memories", keys=["tea"])
    assert reader.keys("search_memories", text="tea") == ["tea"]


def test_request_without_a_valid_key_gets_401(agent: Agent) -> None:
    def post(headers: dict[str, str]) -> httpx.Response:
        return httpx.post(agent.url, json=LIST_TOOLS, headers=ACCEPT | headers, timeout=120)

    for headers in ({}, {"Authorization": f"Bearer {agent.key}x"}):
        response = post(headers)
        assert (response.status_code, response.headers["WWW-Authenticate"]) == (401, "Bearer")
    # The request needs no handshake and no session, so any coordinator could serve it.
    response = post({"Authorization": f"Bearer {agent.key}"})
    assert response.json()["result"]["tools"] and "Mcp-Session-Id" not in response.headers


def test_protocol_error_keeps_its_json_rpc_body(admin: httpx.Client) -> None:
    meta = {
        "io.modelcontextprotocol/protocolVersion": "2099-01-01",
        "io.modelcontextprotocol/clientCapabilities": {},
    }
    headers = ACCEPT | {"MCP-Protocol-Version": "2099-01-01", "Mcp-Method": "tools/list"}
    response = admin.post("/mcp", json={**LIST_TOOLS, "params": {"_meta": meta}}, headers=headers)
    assert response.status_code == 400
    assert response.json()["error"]["data"]["supported"]


def test_names_cannot_change_the_api_request(admin: httpx.Client, namespace: str) -> None:
    agent, name = create_agent(admin, "admin"), f"{namespace}/../a?b=&limit=0#%2F +"
    agent.call("store_memory", namespace=name, key=name, value="tea")
    assert agent.keys("get_memories", namespace=name, keys=[name]) == [name]
    assert agent.call("list_namespaces", prefix=name)["namespaces"] == [name]
    assert "`collection`" in agent.fail("list_namespaces", collection="../admin/keys?")


def test_bad_arguments_are_tool_errors_that_name_the_fix(agent: Agent) -> None:
    assert "missing field `value`" in agent.fail("store_memory")
    assert "did you mean `metadata`" in agent.fail("store_memory", value="tea", metdata={})
    assert "`vector`" in agent.fail("store_memory", value="tea", vector=[1, 0])
    assert "`k`" in agent.fail("search_memories", text="tea", k=0)
    assert "`keys`" in agent.fail("delete_memories", keys={"all": True})
    assert "`keys`" in agent.fail("get_memories", keys=["key"] * 1001)
    error = agent.fail("list_memories", collection="missing")
    assert error.startswith("collection-not-found: ") and "list_collections" in error
