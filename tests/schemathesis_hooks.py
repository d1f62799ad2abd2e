"""Schemathesis hooks that enforce the constraints that the OpenAPI document cannot express.

Without them, most generated searches and filters would be rejected by validation and never
executed. The hooks make each search set exactly one of its mutually exclusive fields, and give each
filter condition one operator and a valid field. No group gets standbys. Everything else is left as
generated.
"""

import zlib

import schemathesis

# Each dict is a set of mutually exclusive fields. The one with a value is the fallback.
QUERY_FIELDS = {"vector": [1], "like": None}
SCOPE_FIELDS = {"all": True, "namespaces": None, "prefix": None}
OPERATORS = ["eq", "ne", "in", "not_in", "range", "exists", "any", "all", "prefix", "contains"]
GROUP_BY = ["namespace", "metadata.a", "metadata.a.b"]
TIME_FIELDS = ["created_at", "updated_at", "metadata.a"]
FIELDS = ["metadata.a", "metadata.a.b", 'metadata.a[]."b.c"', "tags", "key", "value", "created_at", "updated_at"]


@schemathesis.hook
def map_body(context, body):
    if "/search" in context.operation.path and isinstance(body, dict):
        searches = body.get("searches", [body])
        for search in searches if isinstance(searches, list) else []:
            if isinstance(search, dict):
                fix_search(search)
    if context.operation.path.endswith(("/list", "/count")) and isinstance(body, dict):
        keep_one(body, {"namespace": None, **SCOPE_FIELDS})
    if context.operation.path.endswith("/count") and isinstance(body, dict):
        fix_group_by(body, "limit")
    fix_conditions(body)
    return body


@schemathesis.hook
def before_call(context, case, kwargs):
    # No standby would start, so a later switchover of that group would return 503 by design.
    is_resize = case.operation.label == "PATCH /v1/admin/groups/{group}" and isinstance(case.body, dict)
    if is_resize and case.body.get("replicas") in (2, 3, 4, 5):
        case.body["replicas"] = 1


def keep_one(body, fields):
    present = [field for field in fields if body.get(field)]
    for field in present[1:]:
        del body[field]
    if not present:
        body.update({field: value for field, value in fields.items() if value})


def fix_group_by(body, dependent_field):
    if isinstance(body.get("group_by"), str):
        body["group_by"] = GROUP_BY[len(body["group_by"]) % len(GROUP_BY)] + body["group_by"][8:]
    else:
        body.pop(dependent_field, None)


def fix_search(search):
    keep_one(search, SCOPE_FIELDS)
    mode = search.get("mode")
    if mode == "keyword":
        for field in QUERY_FIELDS:
            search.pop(field, None)
    else:
        keep_one(search, QUERY_FIELDS)
    if mode in ("keyword", "hybrid"):
        # Add a word that the test entries contain, so that the search has hits.
        search["text"] = f"{search.get('text') or ''} entry"
    else:
        # The test collection has no embedder.
        search.pop("text", None)
        search.pop("match", None)
    if mode != "hybrid":
        search.pop("fusion", None)
    if "namespaces" in search:
        search.pop("exclude", None)
    fix_group_by(search, "group_size")
    recency = search.get("recency")
    if isinstance(recency, dict) and isinstance(recency.get("field"), str):
        recency["field"] = TIME_FIELDS[len(recency["field"]) % len(TIME_FIELDS)]
    # Most generated pairs would exceed the limit on offset + k.
    if isinstance(search.get("offset"), int) and isinstance(search.get("k"), int) and search["k"] > 500:
        del search["offset"]
    # The test collection has 1 dimension.
    if isinstance(search.get("vector"), list):
        del search["vector"][1:]


def fix_conditions(value, is_clause=False):
    """Recursively fixes every filter clause in a JSON value."""
    if isinstance(value, list):
        for item in value:
            fix_conditions(item, is_clause)
    elif isinstance(value, dict):
        if is_clause:
            fix_condition(value)
        for name, item in value.items():
            fix_conditions(item, name in ("must", "should", "must_not"))


def fix_condition(clause):
    if clause.get("filter") is not None:
        for field in ["field", *OPERATORS]:
            clause.pop(field, None)
        return
    # Choose by hash instead of at random, so that a replayed example yields the same request.
    digest = zlib.crc32(repr(clause).encode(errors="replace"))
    present = [operator for operator in OPERATORS if clause.get(operator) is not None] or ["exists"]
    chosen = present[digest % len(present)]
    for operator in OPERATORS:
        if operator != chosen:
            clause.pop(operator, None)
    clause.setdefault(chosen, True)
    clause["field"] = FIELDS[digest // 16 % len(FIELDS)]
