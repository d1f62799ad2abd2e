// The parts of Node.js that the tests use. The client itself may use only the web platform's APIs.

declare module "node:assert/strict" {
  type Expected = RegExp | object | (new (...parameters: any[]) => Error);

  const assert: {
    ok(value: unknown, message?: string): asserts value;
    equal(actual: unknown, expected: unknown, message?: string): void;
    notEqual(actual: unknown, expected: unknown): void;
    deepEqual(actual: unknown, expected: unknown, message?: string): void;
    match(actual: string, expected: RegExp): void;
    throws(action: () => unknown, expected: Expected): void;
    rejects(promise: Promise<unknown>, expected: Expected): Promise<void>;
    fail(message: string): never;
  };
  export default assert;
}

declare module "node:test" {
  export interface TestContext {
    after(action: () => unknown): void;
    mock: { method(target: object, name: string, replacement: unknown): void };
  }

  export function test(name: string, body: (context: TestContext) => unknown): void;
}

declare module "node:child_process";
declare module "node:events";
declare module "node:fs";
declare module "node:http";
declare module "node:os";
declare module "node:process";
declare module "node:readline";
declare module "node:stream/consumers";
declare module "node:util";
declare module "node:vm";
