// Builds and installs the package as the guide says, and uses it from another project.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { cpSync, mkdirSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import process from "node:process";
import { test } from "node:test";
import { url } from "./support.ts";

const PAGES = { readme: "../README.md", guide: "../../../docs/how-to/typescript.md" };

function run(directory: string, command: string, ...parameters: string[]): string {
  const env = { ...process.env, ATOLL_URL: url, npm_config_cache: `${directory}/.npm` };
  const result = spawnSync(command, parameters, { cwd: directory, env, encoding: "utf8" });

  assert.equal(result.status, 0, `${command}: ${result.error ?? result.stdout + result.stderr}`);
  return result.stdout;
}

/** Returns a page's TypeScript blocks as one program. */
function examples(page: string): string {
  const markdown: string = readFileSync(new URL(page, import.meta.url), "utf8");
  const blocks = Array.from(markdown.matchAll(/^```ts\n(.*?)^```$/gms), (match) => match[1]);

  assert.ok(blocks.length > 0, `${page} has no examples`);
  return blocks.join("\n");
}

test("the documentation's examples compile and run with the installed package", (context) => {
  const directory = mkdtempSync(`${tmpdir()}/atoll-package-`);
  context.after(() => rmSync(directory, { recursive: true }));

  const sources = `${directory}/client`;
  const filter = (path: string) => !/\/(node_modules|dist)$/.test(path);
  cpSync(new URL("..", import.meta.url), sources, { recursive: true, filter });
  const archive = run(sources, "npm", "pack", "--silent").trim();

  const project = `${directory}/project`;
  mkdirSync(project);
  writeFileSync(`${project}/package.json`, '{"type": "module"}');
  run(project, "npm", "install", "--offline", "--no-audit", `${sources}/${archive}`);

  const names = Object.keys(PAGES);
  for (const [name, page] of Object.entries(PAGES)) {
    writeFileSync(`${project}/${name}.ts`, examples(page));
  }
  const options = ["--strict", "--module", "nodenext", "--skipDefaultLibCheck"];
  run(project, "tsc", ...options, ...names.map((name) => `${name}.ts`));

  for (const name of names) {
    assert.notEqual(run(project, "node", `${name}.js`), "");
  }
  run(
    project,
    "node",
    "--input-type=commonjs",
    "--eval",
    'new (require("atoll-client").AtollClient)',
  );
});
