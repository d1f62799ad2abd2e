// Defaults from the process's environment, in runtimes that have one.

interface Process {
  env?: Record<string, string | undefined>;
  getBuiltinModule(name: "fs"): { readFileSync(path: string, encoding: "utf8"): string };
}

// An import of a Node.js module would break bundlers and other runtimes.
const { process } = globalThis as { process?: Process };

export function environmentVariable(name: string): string | undefined {
  return process?.env?.[name];
}

/** Returns the contents of `ATOLL_KEY_FILE`, or else `ATOLL_KEY`, as the CLI does. */
export function defaultApiKey(): string | undefined {
  const path = environmentVariable("ATOLL_KEY_FILE");
  if (!process || !path) {
    return environmentVariable("ATOLL_KEY");
  }

  try {
    return process.getBuiltinModule("fs").readFileSync(path, "utf8");
  } catch (cause) {
    throw new Error(`failed to read ATOLL_KEY_FILE: ${cause}`, { cause });
  }
}
