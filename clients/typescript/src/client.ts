// The client, with the operations on collections and aliases.

import { query, segment } from "./arguments.ts";
import { Collection } from "./collection.ts";
import { encodeFields, invalid } from "./encode.ts";
import { ConflictError, hasCode, unlessMissing } from "./errors.ts";
import type {
  CallOptions,
  ClientOptions,
  CollectionSettings,
  CreateCollectionOptions,
  Metadata,
  UpdateCollectionOptions,
} from "./inputs.ts";
import { collectionPath } from "./reader.ts";
import type { Alias, CollectionInfo } from "./results.ts";
import { type Request, Session } from "./session.ts";

/** A client for one cluster. Concurrent calls can share it, and it needs no closing. */
export class AtollClient {
  readonly #session: Session;

  constructor(options: ClientOptions = {}) {
    if (typeof options === "string" || options instanceof URL) {
      throw invalid("the argument", "is a URL", "pass { url }");
    }

    this.#session = new Session(options);
  }

  /** The latest session token. Give it to another client to read this client's writes there. */
  get sessionToken(): string | undefined {
    return this.#session.token;
  }

  set sessionToken(token: string | undefined) {
    this.#session.token = token;
  }

  /** Returns a collection or an alias, without checking that it exists. */
  collection<M extends object = Metadata>(name: string): Collection<M> {
    return new Collection(this.#session, name);
  }

  /**
   * Creates a collection. An existing one is not changed. It causes a `ConflictError`, unless
   * `ifNotExists` is set and the collection has the given settings.
   */
  async createCollection<M extends object = Metadata>(
    name: string,
    { ifNotExists, signal, ...given }: CreateCollectionOptions = {},
  ): Promise<Collection<M>> {
    const settings = expandSettings(given);

    const existing =
      (await this.#find(name, signal)) ?? (await this.#create(name, settings, signal));
    if (!existing) {
      return this.collection(name);
    }

    if (!ifNotExists) {
      const message = `the collection ${name} exists: pass ifNotExists: true to use it`;
      throw new ConflictError(message, { code: "already-exists" });
    }

    const difference = findDifference(settings, existing);
    if (difference) {
      const message = `the collection ${name} has ${difference}`;
      throw new ConflictError(message, { code: "collection-settings-conflict" });
    }

    // An empty patch returns when the collection is usable.
    if (existing.state === "creating") {
      await this.updateCollection(existing.name, { signal });
    }
    return this.collection(name);
  }

  /** Changes the given settings and keeps the others. Null removes an optional setting. */
  async updateCollection(
    name: string,
    { force, signal, ...changes }: UpdateCollectionOptions,
  ): Promise<CollectionInfo> {
    const path = collectionPath(name) + query({ force: force || undefined });

    return this.#change("PATCH", path, signal, expandSettings(changes));
  }

  /** Drops a collection with all its entries, if it exists. */
  async deleteCollection(name: string, { signal }: CallOptions = {}): Promise<void> {
    await unlessMissing(
      this.#change("DELETE", collectionPath(name), signal),
      "collection-not-found",
    );
  }

  /** Returns whether a collection or an alias has this name. */
  async collectionExists(name: string, { signal }: CallOptions = {}): Promise<boolean> {
    return (await this.#find(name, signal)) !== null;
  }

  /** Returns all collections, with cached counts. */
  async listCollections({ signal }: CallOptions = {}): Promise<CollectionInfo[]> {
    const request = { method: "GET", path: "/v1/collections", signal } as const;

    const response = await this.#session.request<{ collections: CollectionInfo[] }>(request);
    return response.collections;
  }

  /** Creates an alias, or atomically points it to another collection. */
  async setAlias(name: string, collection: string, { signal }: CallOptions = {}): Promise<void> {
    await this.#change("PUT", aliasPath(name), signal, { collection });
  }

  /** Deletes an alias, if it exists. */
  async deleteAlias(name: string, { signal }: CallOptions = {}): Promise<void> {
    await unlessMissing(this.#change("DELETE", aliasPath(name), signal), "alias-not-found");
  }

  async listAliases({ signal }: CallOptions = {}): Promise<Alias[]> {
    const request = { method: "GET", path: "/v1/aliases", signal } as const;

    const response = await this.#session.request<{ aliases: Alias[] }>(request);
    return response.aliases;
  }

  /** Creates a collection. If another client was first, returns that client's collection. */
  async #create(
    name: string,
    settings: object,
    signal: AbortSignal | undefined,
  ): Promise<CollectionInfo | null> {
    // A plain PUT would replace the other client's settings.
    const path = collectionPath(name) + query({ create_only: true });

    try {
      await this.#change("PUT", path, signal, settings);
      return null;
    } catch (error) {
      const existing = hasCode(error, "already-exists") ? await this.#find(name, signal) : null;
      if (!existing) {
        throw error;
      }
      return existing;
    }
  }

  async #find(name: string, signal: AbortSignal | undefined): Promise<CollectionInfo | null> {
    const info = await unlessMissing(
      this.collection(name).info({ signal }),
      "collection-not-found",
    );

    return info?.state === "dropping" ? null : info;
  }

  #change<T>(
    method: Request["method"],
    path: string,
    signal: AbortSignal | undefined,
    fields?: object,
  ): Promise<T> {
    const body = fields && encodeFields(fields);

    return this.#session.request({ method, path, body, signal, write: {} });
  }
}

function aliasPath(name: string): string {
  return `/v1/aliases/${segment(name, "the alias's name")}`;
}

function expandSettings(settings: CollectionSettings): CollectionSettings {
  const { textIndex } = settings;
  if (typeof textIndex === "boolean") {
    return { ...settings, textIndex: textIndex ? {} : null };
  }
  if (typeof textIndex === "string") {
    return { ...settings, textIndex: { language: textIndex } };
  }

  return settings;
}

/** Describes the first given setting that has another value. Omitted settings match any value. */
function findDifference(wanted: object, actual: object, prefix = ""): string | undefined {
  for (const [name, value] of Object.entries(wanted)) {
    const current: unknown = Reflect.get(actual, name) ?? null;

    if (isRecord(value) && isRecord(current)) {
      const difference = findDifference(value, current, `${prefix}${name}.`);
      if (difference) {
        return difference;
      }
    } else if (value !== undefined && JSON.stringify(value) !== JSON.stringify(current)) {
      return `${prefix}${name} ${JSON.stringify(current)}, not ${JSON.stringify(value)}`;
    }
  }

  return undefined;
}

function isRecord(value: unknown): value is object {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
