"""Compares the documented items of a release with today's: api.py RELEASE.json TODAY.json, both from rustdoc.

Prints the name of each path, signature, field, variant and implemented trait of the release that is gone or changed. An
item may move or get a new name, if a re-export or a type alias keeps its path. Items that the release's documentation
hides are not compared.

Fails if a type has grown so that programs break. A struct that users build may gain a field only if it has a
constructor or `Default`. An enum may gain no variant, and a trait no required method. Types with `#[non_exhaustive]`
are exempt. A type that gains this attribute has changed, and is printed as `PATH: exhaustive`.
"""

import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Item = dict[str, Any]

# Traits that the compiler implements, and that no stable program can name.
UNSTABLE_TRAITS = {"Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}

ITEMS_MIN = 3000


def kind_of(item: Item) -> str:
    return next(iter(item["inner"]))


def inner_of(item: Item) -> Any:
    return item["inner"][kind_of(item)]


def is_hidden(item: Item) -> bool:
    return "doc(hidden)" in json.dumps(item["attrs"])


def is_non_exhaustive(item: Item) -> bool:
    return kind_of(item) in ("enum", "struct") and "non_exhaustive" in item["attrs"]


def referenced_ids(node: Any) -> Iterator[int]:
    """Yields the types and traits that a signature names."""
    if isinstance(node, dict):
        if "path" in node and "id" in node:
            yield node["id"]
        node = list(node.values())
    if isinstance(node, list):
        for child in node:
            yield from referenced_ids(child)


class Crate:
    """The documented items of a release, or all items of today's crate that a program can name."""

    def __init__(self, path: str, release: "Crate | None" = None) -> None:
        document = json.loads(Path(path).read_text())
        self.index: dict[int, Item] = {int(key): item for key, item in document["index"].items()}
        self.names = {int(key): summary["path"][-1] for key, summary in document["paths"].items()}
        self.is_release = release is None
        self.exports: dict[tuple[str, str], Item] = {}
        self.export_module(self.index[document["root"]], "")
        # Signatures call a type by the first of its paths that the release has, too.
        for key in sorted(self.exports.keys() & (release or self).exports.keys(), reverse=True):
            self.names[self.exports[key]["id"]] = key[0]

    def counts(self, item: Item) -> bool:
        return not (self.is_release and is_hidden(item))

    def export_module(self, module: Item, prefix: str) -> None:
        for item in (self.index[key] for key in inner_of(module)["items"]):
            if item["visibility"] != "public" or not self.counts(item):
                continue
            if kind_of(item) != "use":
                self.export(item, f"{prefix}{item['name']}")
            elif (target := self.index.get(inner_of(item)["id"])) is None:
                self.exports[f"{prefix}{inner_of(item)['name']}", "foreign"] = item
            elif not inner_of(item)["is_glob"]:
                self.export(target, f"{prefix}{inner_of(item)['name']}")
            elif kind_of(target) == "module":
                self.export_module(target, prefix)

    def export(self, item: Item, path: str) -> None:
        if not self.counts(item):
            return
        if kind_of(item) == "type_alias":
            aliased = inner_of(item)["type"].get("resolved_path")
            if aliased and not aliased["args"] and aliased["id"] in self.index:
                item = self.index[aliased["id"]]
        self.exports[path, kind_of(item)] = item
        if kind_of(item) == "module":
            self.export_module(item, f"{path}::")

    def render(self, node: Any) -> str:
        """Returns a signature as text that is equal for equal signatures."""
        if isinstance(node, list):
            return ", ".join(map(self.render, node))
        if not isinstance(node, dict):
            return "" if node is None else str(node)
        if "path" in node and "id" in node:
            return f"{self.names.get(node['id'], node['path'])}{self.render(node['args'])}"
        if "angle_bracketed" in node:
            return f"<{self.render(node['angle_bracketed'])}>"
        if "borrowed_ref" in node:
            reference = node["borrowed_ref"]
            lifetime = "'static " * (reference["lifetime"] == "'static")
            return f"&{lifetime}{'mut ' * reference['is_mutable']}{self.render(reference['type'])}"
        if "sig" in node:
            inputs = self.render([argument for _, argument in node["sig"]["inputs"]])
            bounds = self.render(node.get("generics"))
            unsafe = "unsafe " * node["header"]["is_unsafe"] + "async " * node["header"]["is_async"]
            return f"{unsafe}fn({inputs}) -> {self.render(node['sig']['output'])} {bounds}".strip()
        parts = ((key, self.render(value)) for key, value in node.items() if value)
        plain = ("resolved_path", "primitive", "generic", "type", "args")
        return " ".join(text if key in plain else f"{key}({text})" for key, text in parts if text)

    def fields(self, item: Item) -> list[Item]:
        """Returns the fields of a struct, union or variant, or the variants of an enum."""
        inner = inner_of(item)
        if kind_of(item) in ("enum", "union"):
            keys = inner.get("variants", inner.get("fields"))
        elif kind_of(item) in ("struct", "variant") and isinstance(inner["kind"], dict):
            shape = next(iter(inner["kind"].values()))
            keys = shape["fields"] if isinstance(shape, dict) else shape
        else:
            keys = []
        return [self.index[key] for key in keys]

    def implementations(self, item: Item) -> Iterator[Item]:
        if kind_of(item) in ("struct", "enum", "union"):
            found = (inner_of(self.index[key]) for key in inner_of(item)["impls"] if self.counts(self.index[key]))
            yield from (it for it in found if not it["blanket_impl"] and not it["is_negative"])

    def members(self, item: Item) -> Iterator[Item]:
        """Yields the public fields, variants, methods and constants of an item."""
        is_variant = kind_of(item) in ("enum", "variant")
        yield from (field for field in self.fields(item) if is_variant or field["visibility"] == "public")
        if kind_of(item) == "trait":
            yield from (self.index[key] for key in inner_of(item)["items"])
        for implementation in self.implementations(item):
            inherent = [] if implementation["trait"] else implementation["items"]
            yield from (self.index[key] for key in inherent if self.index[key]["visibility"] == "public")

    def signature(self, item: Item) -> Any:
        if kind_of(item) in ("function", "struct_field", "type_alias"):
            return inner_of(item)
        return inner_of(item)["type"] if kind_of(item) in ("constant", "assoc_const", "static") else None

    def describe(self, path: str, item: Item) -> Iterator[tuple[str, str]]:
        """Yields a name and a description for each thing about an item that a program can rely on."""
        yield path, f"{kind_of(item)} {self.render(self.signature(item))}".strip()
        if kind_of(item) == "trait" and inner_of(item)["is_dyn_compatible"]:
            yield f"{path}: dyn", ""
        if kind_of(item) in ("enum", "struct") and not is_non_exhaustive(item):
            yield f"{path}: exhaustive", ""
        for member in filter(self.counts, self.members(item)):
            yield from self.describe(f"{path}::{member['name']}", member)
        for implementation in self.implementations(item):
            if implementation["trait"] and (name := self.render(implementation["trait"])) not in UNSTABLE_TRAITS:
                yield f"{path}: {name}", ""

    def facts(self) -> set[tuple[str, str]]:
        return {fact for (path, _), item in self.exports.items() for fact in self.describe(path, item)}

    def has_constructor(self, item: Item) -> bool:
        if any(self.render(it["trait"]) == "Default" for it in self.implementations(item)):
            return True
        for function in (inner_of(it)["sig"] for it in self.members(item) if kind_of(it) == "function"):
            makes_one = item["id"] in referenced_ids(function["output"]) or "Self" in self.render(function["output"])
            if makes_one and all(name != "self" for name, _ in function["inputs"]):
                return True
        return False

    def closed_parts(self, path: str, item: Item) -> Iterator[tuple[str, set[str]]]:
        """Yields each list that programs spell out completely: variants, fields or required methods."""
        fields = self.fields(item)
        if kind_of(item) == "trait":
            yield path, {it["name"] for it in self.members(item) if not inner_of(it).get("has_body")}
        elif kind_of(item) in ("struct", "enum", "variant"):
            is_struct = kind_of(item) == "struct"
            is_open = is_struct and (self.has_constructor(item) or any(it["visibility"] != "public" for it in fields))
            if not is_open and "non_exhaustive" not in item["attrs"]:
                yield path, {field["name"] for field in fields}
        if kind_of(item) == "enum":
            for variant in fields:
                yield from self.closed_parts(f"{path}::{variant['name']}", variant)

    def parts(self, path: str, item: Item) -> dict[str, set[str]]:
        """Returns the same lists as `closed_parts`, closed or not. `#[non_exhaustive]` counts as a further entry."""
        if kind_of(item) == "trait":
            return dict(self.closed_parts(path, item))
        names = {field["name"] for field in self.fields(item)}
        found = {path: names | {"#[non_exhaustive]"} if "non_exhaustive" in item["attrs"] else names}
        if kind_of(item) == "enum":
            for variant in self.fields(item):
                found |= self.parts(f"{path}::{variant['name']}", variant)
        return found


def forbidden_growth(release: Crate, today: Crate) -> Iterator[str]:
    for key, item in release.exports.items():
        if key in today.exports:
            now = defaultdict(set, today.parts(key[0], today.exports[key]))
            for path, names in release.closed_parts(key[0], item):
                if path != key[0] or not is_non_exhaustive(today.exports[key]):
                    yield from (f"{path} has gained {name}" for name in now[path] - names)


def lost_names(release: Crate, today: Crate) -> list[str]:
    """Returns the names that are gone or changed, without the parts of an item that is gone."""
    remaining = today.facts()
    lost = {name for name, _ in release.facts() - remaining}
    gone = lost - {name for name, _ in remaining}
    return sorted(name for name in lost if not any(name.startswith(f"{owner}:") for owner in gone))


def main(release_path: str, today_path: str) -> int:
    release = Crate(release_path)
    today = Crate(today_path, release)
    for name in lost_names(release, today):
        print(name)
    count = len(release.facts())
    breaks = sorted(forbidden_growth(release, today))
    if count < ITEMS_MIN:
        breaks.append(f"only {count} items were found; the format of rustdoc has changed")
    for line in breaks:
        print(line, file=sys.stderr)
    print(f"{count} documented items", file=sys.stderr)
    return 1 if breaks else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
