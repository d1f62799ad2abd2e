// usage: node tests/with-cluster.ts COMMAND [ARGUMENT...]
//
// Runs a command while `atoll dev` from ATOLL_BIN_DIR serves the URL in ATOLL_TEST_URL. The cluster
// has the embedder `test`, which is unavailable for texts that contain "outage".

import { spawn } from "node:child_process";
import { once } from "node:events";
import { chmodSync, mkdtempSync, readFileSync, openSync, rmSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import process from "node:process";
import { json } from "node:stream/consumers";

const START_TIMEOUT_MS = 300_000;
const STOP_TIMEOUT_MS = 60_000;
const POLL_INTERVAL_MS = 100;
/** The coordinator, its internal listener, the agent and PostgreSQL. */
const PORT_OFFSETS = [0, 50, 100, 200];

// A signal ends the command, and the cluster is then stopped in the normal way.
const interrupt = new AbortController();
process.on("SIGINT", () => interrupt.abort());
process.on("SIGTERM", () => interrupt.abort());

const embedder = createServer(embed).listen(0, "127.0.0.1").unref();
await once(embedder, "listening");

// Under root, PostgreSQL runs as another user, which must reach its data directory.
const directory = mkdtempSync(`${tmpdir()}/atoll-typescript-`);
chmodSync(directory, 0o755);

const logPath = `${directory}/dev.log`;
const log = openSync(logPath, "w");
const port = process.env.ATOLL_TEST_PORT ?? String(await freeBasePort());
const options = ["--workers", "1", "--shards", "2", "--port", port];
const cluster = spawn(
  `${process.env.ATOLL_BIN_DIR}/atoll`,
  ["dev", ...options, "--data-dir", `${directory}/data`],
  {
    stdio: ["ignore", log, log],
    env: {
      ...process.env,
      ATOLL__LIMITS__DEADLINE_MS: "30000",
      ATOLL__EMBEDDERS__TEST__URL: `http://127.0.0.1:${embedder.address().port}/v1/embeddings`,
      ATOLL__EMBEDDERS__TEST__MODEL: "test",
    },
  },
);

try {
  await once(cluster, "spawn");
  const env = { ...process.env, ATOLL_TEST_URL: await waitUntilReady() };

  const [command, ...parameters] = process.argv.slice(2);
  const child = spawn(command, parameters, { stdio: "inherit", env, signal: interrupt.signal });
  const [status] = await once(child, "exit");
  process.exitCode = status ?? 1;
} finally {
  await stopCluster();
  rmSync(directory, { recursive: true });
}

async function embed(request: unknown, response: any): Promise<void> {
  const { input }: { input: string[] } = await json(request);
  const data = input.map((text, index) => ({ index, embedding: [1, text.length, 0] }));

  response.statusCode = input.some((text) => text.includes("outage")) ? 503 : 200;
  response.end(JSON.stringify({ data }));
}

/** Outgoing connections use ports from 32768, and `fetch` rejects some ports up to 10080. */
async function freeBasePort(): Promise<number> {
  for (let attempt = 0; attempt < 100; attempt++) {
    const base = 10_100 + Math.floor(Math.random() * 8_000);
    const results = await Promise.all(PORT_OFFSETS.map((offset) => isFree(base + offset)));
    if (results.every(Boolean)) {
      return base;
    }
  }

  throw new Error("failed to find free ports");
}

function isFree(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const server = createServer().on("error", () => resolve(false));
    server.listen(port, "127.0.0.1", () => server.close(() => resolve(true)));
  });
}

function isRunning(): boolean {
  return cluster.pid !== undefined && cluster.exitCode === null && cluster.signalCode === null;
}

async function waitUntilReady(): Promise<string> {
  const deadline = Date.now() + START_TIMEOUT_MS;

  while (isRunning() && !interrupt.signal.aborted && Date.now() < deadline) {
    const url = /^ready: (\S+).*\n/m.exec(readFileSync(logPath, "utf8"))?.[1];
    if (url) {
      return url;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }

  throw new Error(`the cluster did not start:\n${readFileSync(logPath, "utf8")}`);
}

/** The second SIGINT makes `atoll dev` kill its children. */
async function stopCluster(): Promise<void> {
  for (const signal of ["SIGINT", "SIGINT", "SIGKILL"]) {
    if (isRunning()) {
      cluster.kill(signal);
      await once(cluster, "exit", { signal: AbortSignal.timeout(STOP_TIMEOUT_MS) }).catch(() => {});
    }
  }
}
