"""Writes the documented items of a release to `tests/released/interface.rs.in`, one use of an item a line.

The file compiles as long as the library keeps that interface. `.ci/released` checks that. To record a release, run the
first command in its source, and the second in today's:

    RUSTC_BOOTSTRAP=1 cargo rustdoc --lib --features chaos,conformance,cron,http,lan,metrics,object_store-0_14,tls \\
        -- -Z unstable-options --output-format json --document-hidden-items
    python3 .ci/record_interface.py target/doc/leasehold.json VERSION

rustdoc's JSON changes with the compiler: this script reads that of Rust 1.100.
"""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

RECORDED = Path(__file__).resolve().parent.parent / "tests/released/interface.rs.in"

# rustdoc names the module that defines an item, which can be private.
PUBLIC_PATHS = {
    "futures_core::Stream": "futures_util::Stream",
    "object_store::Path": "object_store::path::Path",
    "serde_core::Deserialize": "serde::Deserialize",
    "serde_core::Serialize": "serde::Serialize",
    "tokio::AsyncRead": "tokio::io::AsyncRead",
    "tokio::AsyncWrite": "tokio::io::AsyncWrite",
    "tokio::TcpListener": "tokio::net::TcpListener",
}
# No program on stable Rust can use these as bounds.
IGNORED_TRAITS = {"Drop", "Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
# The futures of a simulation are not `Send`.
SINGLE_THREADED = re.compile(r"chaos::Sim\b")
# A type for an argument whose bound no program can name.
IMPLEMENTORS = {"AgentOrClient": "leasehold::Client", "Seeds": "std::ops::Range<u64>"}


class Unnameable(Exception):
    """A type or trait of the library has no public path."""


def kind_of(node: Json) -> tuple[str, Any]:
    return next(iter(node.items()))


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


def remove_hidden(node: Json, hidden: set[int]) -> None:
    """Takes these items out of their lists. rustdoc would also leave out what a hidden module exports elsewhere."""
    for key, value in list(node.items()):
        if isinstance(value, dict):
            remove_hidden(value, hidden)
        elif key == "tuple" and isinstance(value, list):
            node[key] = [None if isinstance(field, int) and field in hidden else field for field in value]
        elif key in ("items", "impls", "fields", "variants"):
            node[key] = [item for item in value if item not in hidden]
            if key == "fields" and node[key] != value:
                node["has_stripped_fields"] = True


class Interface:
    def __init__(self, crate: Json) -> None:
        self.index: Json = crate["index"]
        hidden = {item["id"] for item in self.index.values() if {"other": "#[doc(hidden)]"} in item["attrs"]}
        remove_hidden(self.index, hidden)
        self.origins: Json = crate["paths"]
        self.items = sorted(self.walk(self.item(crate["root"]), "leasehold"), key=lambda found: found[0])
        self.paths = {item["id"]: path for path, item in reversed(self.items)}
        self.self_type = "Self"

    def item(self, item_id: int) -> Json:
        item: Json = self.index[str(item_id)]
        return item

    def walk(self, module: Json, path: str) -> Iterator[tuple[str, Json]]:
        for item in map(self.item, module["inner"]["module"]["items"]):
            name = item["name"]
            if use := item["inner"].get("use"):
                name, item = use["name"], self.item(use["id"])
                if use["is_glob"]:
                    yield from self.walk(item, path)
                    continue
            yield f"{path}::{name}", item
            if "module" in item["inner"]:
                yield from self.walk(item, f"{path}::{name}")

    # Types and bounds as source text.

    def path(self, path: Json, more: tuple[str, ...] = ()) -> str:
        name = self.paths.get(path["id"])
        if name is None:
            origin = self.origins.get(str(path["id"]))
            if origin is None or origin["crate_id"] == 0:
                raise Unnameable(path["path"])
            parts = origin["path"]
            is_std = parts[0] in ("alloc", "core", "std")
            name = f"std::{parts[1]}::{parts[-1]}" if is_std else f"{parts[0]}::{parts[-1]}"
            name = PUBLIC_PATHS.get(name, name)
        kind, args = kind_of(path["args"] or {"angle_bracketed": {"args": [], "constraints": []}})
        if kind == "parenthesized":
            return f"{name}({', '.join(map(self.type, args['inputs']))}){self.returns(args['output'])}"
        given = [arg.get("lifetime") or self.type(arg["type"]) for arg in args["args"]]
        for constraint in args["constraints"]:
            kind, binding = kind_of(constraint["binding"])
            text = f" = {self.type(binding['type'])}" if kind == "equality" else f": {self.bounds(binding)}"
            given.append(constraint["name"] + text)
        return name + angled([*given, *more])

    def returns(self, output: Json | None) -> str:
        return f" -> {self.type(output)}" if output else ""

    def type(self, node: Json) -> str:
        kind, inner = kind_of(node)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return self.self_type if inner == "Self" else str(inner)
            case "tuple":
                return f"({''.join(self.type(part) + ',' for part in inner)})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                target = self.type(inner["type"])
                target = f"({target})" if target.startswith(("dyn ", "impl ")) else target
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{target}"
            case "impl_trait":
                try:
                    return f"impl {self.bounds(inner)}"
                except Unnameable as sealed:
                    if str(sealed) not in IMPLEMENTORS:
                        raise
                    return IMPLEMENTORS[str(sealed)]
            case "dyn_trait":
                traits = [self.path(one["trait"]) for one in inner["traits"]]
                return "dyn " + " + ".join(traits + ([inner["lifetime"]] if inner["lifetime"] else []))
            case "function_pointer":
                inputs = ", ".join(self.type(node) for _, node in inner["sig"]["inputs"])
                return f"fn({inputs}){self.returns(inner['sig']['output'])}"
            case "qualified_path":
                return f"{self.type(inner['self_type'])}::{inner['name']}"
        raise NotImplementedError(f"a type of the kind {kind}")

    def bounds(self, bounds: list[Json]) -> str:
        texts = []
        for kind, bound in map(kind_of, bounds):
            if kind == "trait_bound":
                binder = angled([param["name"] for param in bound["generic_params"]])
                prefix = ("?" if bound["modifier"] == "maybe" else "") + (f"for{binder} " if binder else "")
                texts.append(prefix + self.path(bound["trait"]))
            elif kind == "outlives":
                texts.append(bound)
            else:
                texts.append(f"use<{', '.join(kind_of(captured)[1] for captured in bound)}>")
        return " + ".join(texts)

    def generics(self, *all_generics: Json) -> tuple[str, str]:
        """The parameters in angle brackets, and the `where` clause."""
        lifetimes, types, clauses = [], [], []
        for generics in all_generics:
            for param in generics["params"]:
                kind, details = kind_of(param["kind"])
                if kind == "lifetime":
                    lifetimes.append(param["name"])
                    clauses += [f"{param['name']}: {other}" for other in details["outlives"]]
                elif not details["is_synthetic"]:
                    bounds = self.bounds(details["bounds"])
                    types.append(param["name"] + (f": {bounds}" if bounds else ""))
            for kind, clause in map(kind_of, generics["where_predicates"]):
                if kind == "bound_predicate":
                    clauses.append(f"{self.type(clause['type'])}: {self.bounds(clause['bounds'])}")
                else:
                    clauses.append(f"{clause['lifetime']}: {' + '.join(clause['outlives'])}")
        return angled(lifetimes + types), f" where {', '.join(clauses)}" if clauses else ""

    # One line of Rust for each use of an item.

    def function(self, path: str, function: Json, *outer: Json) -> Iterator[str]:
        params, where = self.generics(*outer, function["generics"])
        inputs = [(name, self.type(node)) for name, node in function["sig"]["inputs"]]
        returns = self.returns(function["sig"]["output"])
        if (
            inputs
            and inputs[0][0] == "self"
            and inputs[0][1].startswith("&")
            and not inputs[0][1].startswith("&'")
        ):
            # Outside of an `impl`, a result doesn't borrow from `self` by itself.
            inputs[0] = ("self", "&'s " + inputs[0][1][1:])
            params = "<'s" + (f", {params[1:]}" if params else ">")
            returns = re.sub("&(?!')", "&'s ", returns.replace("'_", "'s"))
        arguments = ", ".join(f"a{n}: {text}" for n, (_, text) in enumerate(inputs))
        call = f"{path}({', '.join(f'a{n}' for n in range(len(inputs)))})"
        qualifier = "const " if function["header"]["is_const"] else ""
        if function["header"]["is_async"]:
            yield f"async fn f{params}({arguments}){returns}{where} {{ {call}.await }}"
            if not SINGLE_THREADED.search(arguments):
                arguments = arguments.replace("impl ", "impl Send + Sync + ")
                if not re.search("[<,] ?[A-Z]", params):
                    yield f"fn f{params}({arguments}){where} {{ send({call}); }}"
        else:
            yield f"{qualifier}fn f{params}({arguments}){returns}{where} {{ {call} }}"

    def pattern(self, path: str, item: Json, shape: Json | str) -> tuple[str, str]:
        """A pattern that lists all fields if a program may do so, and statements that check their types."""
        kind, inner = ("unit", None) if isinstance(shape, str) else kind_of(shape)
        field_ids = inner["fields"] if isinstance(inner, dict) else inner or []
        is_open = "non_exhaustive" in item["attrs"] or None in field_ids
        is_open = is_open or (isinstance(inner, dict) and inner["has_stripped_fields"])
        if kind == "unit" and not is_open:
            return path, ""
        fields = [self.item(field) for field in field_ids if field is not None]
        bindings = [f"{field['name']}: f{n}" for n, field in enumerate(fields)] + [".."] * is_open
        checks = [
            f"let _: &{self.type(field['inner']['struct_field'])} = f{n}; " for n, field in enumerate(fields)
        ]
        if kind == "tuple" and not is_open:
            return f"{path}({', '.join(f'f{n}' for n in range(len(fields)))})", "".join(checks)
        return f"{path} {{ {', '.join(bindings)} }}", "".join(checks)

    def data_type(self, path: str, item: Json) -> Iterator[str]:
        kind, inner = kind_of(item["inner"])
        params, where = self.generics(inner["generics"])
        self.self_type = path + angled([param["name"] for param in inner["generics"]["params"]])
        head = f"fn f{params}(v: &{self.self_type}){where}"
        if kind == "struct":
            pattern, checks = self.pattern(path, item, inner["kind"])
            yield f"{head} {{ let {pattern} = v; {checks}}}"
        else:
            variants = [self.item(variant) for variant in inner["variants"]]
            for variant in variants:
                pattern, checks = self.pattern(
                    f"{path}::{variant['name']}", variant, variant["inner"]["variant"]["kind"]
                )
                # A constant can stand for a variant without fields, but doesn't match a reference.
                yield f"{head} {{ if let {pattern} = {'v' if checks else '*v'} {{ {checks}}} }}"
            if "non_exhaustive" not in item["attrs"]:
                arms = " | ".join(f"{path}::{variant['name']} {{ .. }}" for variant in variants)
                yield f"{head} {{ match v {{ {arms} => {{}} }} }}"
        for impl in inner["impls"]:
            try:
                yield from self.impl(path, self.item(impl)["inner"]["impl"])
            except Unnameable:
                # No program can use an implementation of a private trait, or a conversion from a private type.
                if self.item(impl)["inner"]["impl"]["trait"] is None:
                    raise

    def impl(self, path: str, impl: Json) -> Iterator[str]:
        if impl["blanket_impl"] or impl["is_negative"]:
            return
        self.self_type = self.type(impl["for"])
        members = [self.item(member) for member in impl["items"]]
        if impl["trait"] is None:
            for member in members:
                kind, inner = kind_of(member["inner"])
                if kind == "function":
                    yield from self.function(f"{path}::{member['name']}", inner, impl["generics"])
                else:
                    yield f"const C: {self.type(inner['type'])} = {path}::{member['name']};"
        elif impl["trait"]["path"].split("::")[-1] not in IGNORED_TRAITS:
            types = [(member["name"], member["inner"].get("assoc_type")) for member in members]
            trait = self.path(
                impl["trait"], tuple(f"{name} = {self.type(one['type'])}" for name, one in types if one)
            )
            trait = re.sub("&(?!')", "&'static ", trait)
            params, where = self.generics(impl["generics"])
            yield f"fn f{params}(v: {self.self_type}) -> impl {trait}{where} {{ v }}"

    def trait(self, path: str, trait: Json) -> Iterator[str]:
        """Implements the trait with its required methods alone, then with all methods."""
        self.self_type = "Self"
        methods = []
        for member in map(self.item, trait["items"]):
            function = member["inner"]["function"]
            params, where = self.generics(function["generics"])
            inputs = ", ".join(f"{name}: {self.type(node)}" for name, node in function["sig"]["inputs"])
            head = f"fn {member['name']}{params}({inputs}){self.returns(function['sig']['output'])}{where}"
            methods.append((function["has_body"], f"{head} {{ loop {{}} }}"))
        derive = "#[derive(Debug)] " if "Debug" in self.bounds(trait["bounds"]) else ""
        required = [text for has_body, text in methods if not has_body]
        for chosen in [required] + [[text for _, text in methods]] * (len(required) < len(methods)):
            yield f"{derive}struct S; impl {path} for S {{ {' '.join(chosen)} }}"
        if trait["is_dyn_compatible"]:
            yield f"fn f(v: &dyn {path}) {{}}"

    def uses(self, path: str, item: Json) -> Iterator[str]:
        kind, inner = kind_of(item["inner"])
        yield f"use {path};"
        match kind:
            case "struct" | "enum":
                yield from self.data_type(path, item)
            case "trait":
                yield from self.trait(path, inner)
            case "function":
                yield from self.function(path, inner)
            case "constant":
                yield f"const C: {self.type(inner['type'])} = {path};"
            case "type_alias":
                names = angled([param["name"] for param in inner["generics"]["params"]])
                yield f"fn f{names}(v: {path}{names}) -> {self.type(inner['type'])} {{ v }}"
            case "module":
                pass
            case _:
                raise NotImplementedError(f"{path} is an item of the kind {kind}")


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit("usage: python3 .ci/record_interface.py JSON VERSION")
    crate = json.loads(Path(sys.argv[1]).read_text())
    version = sys.argv[2]
    if crate["crate_version"] != version:
        sys.exit(f"the JSON describes {crate['crate_version']}; run rustdoc in the source of {version}")

    interface = Interface(crate)
    uses = [use for path, item in interface.items for use in interface.uses(path, item)]
    lines = [
        f"// Uses each item that the rustdoc of {version} shows. Only `.ci/record_interface.py` changes this file.",
        "fn send(future: impl Send) {}",
        *(f"const _: () = {{ {use} }};" for use in dict.fromkeys(uses)),
    ]
    RECORDED.write_text("".join(f"{line}\n" for line in lines))


if __name__ == "__main__":
    main()
