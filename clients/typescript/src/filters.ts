// Filters in the API's format, and functions that build them.

export type Scalar = string | number | bigint | boolean | Date | null;
export type Bound = string | number | bigint | Date;

export interface Range {
  gt?: Bound;
  gte?: Bound;
  lt?: Bound;
  lte?: Bound;
}

type FieldPath = "key" | "value" | "tags" | "created_at" | "updated_at" | `metadata.${string}`;

type Operator =
  | { eq: Scalar }
  | { ne: Scalar }
  | { in: readonly Scalar[] }
  | { not_in: readonly Scalar[] }
  | { range: Range }
  | { exists: boolean }
  | { any: readonly Scalar[] }
  | { all: readonly Scalar[] }
  | { prefix: string }
  | { contains: string };

export type Condition = { field: string } & Operator;
export type Clause = Condition | { filter: Filter };

/** Matches all of `must`, none of `must_not`, and one of `should` if that is present. */
export interface Filter {
  must?: readonly Clause[];
  should?: readonly Clause[];
  must_not?: readonly Clause[];
}

/** Starts a condition: `field("metadata.year").gte(2020)`. */
export function field(path: FieldPath): Field {
  return new Field(path);
}

/** Starts a condition on the metadata member with these names, which may contain any character. */
export function metadataField(...names: [string, ...string[]]): Field {
  const segments = names.map((name) => (/^\w+$/.test(name) ? name : JSON.stringify(name)));
  return new Field(`metadata.${segments.join(".")}`);
}

/** Matches if every filter matches. Without filters, matches everything. */
export function and(...filters: Filter[]): Filter {
  const must: Clause[] = [];
  const mustNot: Clause[] = [];
  let should: readonly Clause[] | undefined;

  for (const filter of filters.map(checked)) {
    must.push(...(filter.must ?? []));
    mustNot.push(...(filter.must_not ?? []));

    // Only one disjunction fits into a filter without nesting.
    if (should && filter.should) {
      must.push({ filter: { should: filter.should } });
    } else {
      should ??= filter.should;
    }
  }

  return {
    ...(must.length > 0 && { must }),
    ...(should && { should }),
    ...(mustNot.length > 0 && { must_not: mustNot }),
  };
}

/** Matches if any filter matches. Without filters, matches nothing. */
export function or(...filters: Filter[]): Filter {
  return { should: filters.flatMap(alternatives) };
}

/** Matches if the filter does not match. This includes entries that lack the filter's field. */
export function not(filter: Filter): Filter {
  const { must, should, must_not } = checked(filter);
  if (must_not && !must && !should) {
    return { should: must_not };
  }

  return { must_not: alternatives(filter) };
}

/** Returns clauses of which at least one holds exactly if the filter matches. */
function alternatives(filter: Filter): readonly Clause[] {
  const { must, should, must_not } = checked(filter);
  if (should && !must && !must_not) {
    return should;
  }
  if (must?.length === 1 && !should && !must_not) {
    return must;
  }

  return [{ filter }];
}

/** Rejects a value that would otherwise count as an empty filter, which matches everything. */
function checked(filter: Filter): Filter {
  const isClauseList = ([name, clauses]: [string, unknown]) =>
    ["must", "should", "must_not"].includes(name) && Array.isArray(clauses);
  const isObject = Object.prototype.toString.call(filter) === "[object Object]";
  if (!isObject || filter instanceof Field || !Object.entries(filter).every(isClauseList)) {
    throw new TypeError(
      'expected a filter, such as field("tags").eq("a") or { must: [{ field: "tags", eq: "a" }] }',
    );
  }

  return filter;
}

/** A field of an entry. A condition on an array holds if it holds for an element. */
export class Field {
  readonly path: string;

  constructor(path: string) {
    this.path = path;
  }

  eq(value: Scalar): Filter {
    return this.#where({ eq: value });
  }

  /** Matches another value, and a missing field. */
  ne(value: Scalar): Filter {
    return this.#where({ ne: value });
  }

  lt(bound: Bound): Filter {
    return this.#where({ range: { lt: bound } });
  }

  lte(bound: Bound): Filter {
    return this.#where({ range: { lte: bound } });
  }

  gt(bound: Bound): Filter {
    return this.#where({ range: { gt: bound } });
  }

  gte(bound: Bound): Filter {
    return this.#where({ range: { gte: bound } });
  }

  /** Matches a value from `low` to `high`, including both. */
  between(low: Bound, high: Bound): Filter {
    return this.#where({ range: { gte: low, lte: high } });
  }

  /** Matches a value that equals one of `values`. */
  in(values: readonly Scalar[]): Filter {
    return this.#where({ in: values });
  }

  /** Matches a value that equals none of `values`, and a missing field. */
  notIn(values: readonly Scalar[]): Filter {
    return this.#where({ not_in: values });
  }

  /** Matches an array or tags with at least one of `values`. */
  hasAny(values: readonly Scalar[]): Filter {
    return this.#where({ any: values });
  }

  /** Matches an array or tags with all of `values`. */
  hasAll(values: readonly Scalar[]): Filter {
    return this.#where({ all: values });
  }

  /** Matches a field that has a value, including null. */
  exists(): Filter {
    return this.#where({ exists: true });
  }

  startsWith(prefix: string): Filter {
    return this.#where({ prefix });
  }

  /** Matches a string with this substring. The match is case-sensitive. */
  contains(substring: string): Filter {
    return this.#where({ contains: substring });
  }

  #where(operator: Operator): Filter {
    return { must: [{ field: this.path, ...operator }] };
  }
}
