#!/usr/bin/env python3
"""Pin the public Rust API of a release: write the compile checks in tests/api/RELEASE/.

    git worktree add /tmp/release RELEASE
    tests/api/generate.py RELEASE /tmp/release --after 3bb3eee 46a28dd8 2c442610

The script runs rustdoc in the checkout and turns its JSON into one check per line. It writes
public.rs, hidden.rs (items reachable only through `#[doc(hidden)]`) and copies of the release's
examples. Add them to tests/api/main.rs. Re-exports are followed into every workspace crate that
`callring` depends on, such as callring-runtime and callring-media.

Each check has a key, `PATH` or `PATH ASPECT`. Keys listed in tests/api/RELEASE/incompatible.txt
are left out. `--keys` appends its key to each check, so that a compiler error shows it.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import Any

Json = dict[str, Any]

HERE = Path(__file__).resolve().parent
ROOT_CRATE = "callring"
FORMAT_VERSION = 57

# Compiler-internal traits, and auto traits that almost any private field would change.
IGNORED_TRAITS = {
    *("Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"),
    *("RefUnwindSafe", "UnwindSafe"),
}

# rustdoc reports where a foreign item is defined, which is often a private module. These tables
# map a prefix of that path to the public module. The standard library needs no entry if the item
# is exported from the top-level module that contains it.
FOREIGN_MODULES = {
    "bytes": "bytes",
    "clap_builder": "clap",
    "core::sync::atomic": "std::sync::atomic",
    "http": "hyper::http",
    "ipnet": "ipnet",
    "postcard": "postcard",
    "regex_lite": "regex_lite",
    "rsip": "callring::proto::rsip",
    "serde_bytes": "serde_bytes",
    "serde_core::de": "serde::de",
    "serde_core::ser": "serde::ser",
    "serde_json": "serde_json",
    "serde_json::raw": "serde_json::value",
    "siphasher::sip": "siphasher::sip",
    "std::sync::mpsc": "std::sync::mpsc",
    "tokio::net": "tokio::net",
    "tokio::sync::mpsc": "tokio::sync::mpsc",
    "tokio::sync::watch": "tokio::sync::watch",
    "tokio::task": "tokio::task",
}
PRELUDE = {
    *(
        "AsRef",
        "Box",
        "Clone",
        "Copy",
        "Default",
        "Drop",
        "Eq",
        "Fn",
        "FnMut",
        "FnOnce",
        "From",
    ),
    *(
        "Into",
        "IntoIterator",
        "Iterator",
        "Ord",
        "PartialEq",
        "PartialOrd",
        "Send",
        "Sized",
    ),
    *("String", "Sync", "TryFrom", "Unpin", "Vec", "Option"),
}
KEYWORDS = {
    "async",
    "box",
    "gen",
    "in",
    "loop",
    "match",
    "move",
    "ref",
    "type",
    "use",
    "yield",
}


class UnnameableError(Exception):
    """A signature contains a type that the test has no path to."""


@dataclass(frozen=True)
class Item:
    """An item of one of the workspace's crates."""

    crate: str
    id: int


@dataclass(frozen=True)
class Export:
    """One public path of an item."""

    path: str
    hidden: bool

    @property
    def in_core(self) -> bool:
        return self.path.startswith(f"{ROOT_CRATE}::proto::")


@dataclass(frozen=True)
class Check:
    """One line of Rust that compiles only while one aspect of the API is intact."""

    key: str
    code: str
    # Set if the check is only `TYPE: TRAIT`. Those of one type are written as one line.
    predicate: tuple[str, str] | None = None


def tagged(value: Json) -> tuple[str, Any]:
    """Split a serialized Rust enum into its variant and its content."""
    return next(iter(value.items()))


def identifier(name: str) -> str:
    return f"r#{name}" if name in KEYWORDS else name


def angled(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


def scoped(code: str) -> str:
    """Wrap items in an anonymous scope, so that their names need not be unique."""
    return f"const _: () = {{ {code} }};"


def parameter_lists(types: list[str]) -> tuple[str, str]:
    """The parameters of a function, and the arguments that pass them on."""
    parameters = ", ".join(f"a{index}: {type}" for index, type in enumerate(types))
    return parameters, ", ".join(f"a{index}" for index in range(len(types)))


def implements(type: str, traits: list[str]) -> str:
    """A where clause without generic parameters is an error unless it holds."""
    return scoped(f"fn f() where {type}: {' + '.join(traits)} {{}}")


def is_hidden(item: Json) -> bool:
    return "#[doc(hidden)]" in json.dumps(item["attrs"])


def foreign_path(definition: list[str]) -> str:
    """The public path of an item of another project."""
    *modules, name = definition
    standard = modules[0] in ("core", "alloc", "std")
    if standard and (name in PRELUDE or definition == ["core", "result", "Result"]):
        return name
    for length in range(len(modules), 0, -1):
        if public := FOREIGN_MODULES.get("::".join(modules[:length])):
            return f"{public}::{name}"
    if standard:
        return f"std::{modules[1]}::{name}"
    raise UnnameableError("::".join(definition))


class Api:
    """The rustdoc JSON of the workspace, and every path by which `callring` exports an item."""

    def __init__(self, crates: dict[str, Json]) -> None:
        self.crates = crates
        self.definitions = {
            (tuple(summary["path"]), summary["kind"]): Item(name, int(number))
            for name, crate in crates.items()
            for number, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and number in crate["index"]
        }
        self.exports: dict[Item, list[Export]] = {}
        self.foreign_exports: list[Export] = []
        self.walk()

    def get(self, crate: str, number: int) -> Json:
        item: Json = self.crates[crate]["index"][str(number)]
        return item

    def resolve(self, crate: str, number: int) -> Item | None:
        """The item that `crate` refers to by `number`, or None if it is foreign."""
        local = self.crates[crate]["index"].get(str(number))
        if local and local["crate_id"] == 0:
            return Item(crate, number)
        summary = self.crates[crate]["paths"].get(str(number))
        return summary and self.definitions.get((tuple(summary["path"]), summary["kind"]))

    def is_in_workspace(self, crate: str, number: int | None) -> bool:
        """Whether a crate of this project defines the item. Its members must then be pinned too."""
        summary = self.crates[crate]["paths"].get(str(number))
        return summary is not None and summary["path"][0].startswith(ROOT_CRATE)

    def children(self, module: Item) -> Iterator[tuple[str, Item | None, bool]]:
        """Name, target and hiddenness of everything that a module exports."""
        kind, inner = tagged(self.get(module.crate, module.id)["inner"])
        for number in inner["variants" if kind == "enum" else "items"]:
            child = self.get(module.crate, number)
            use = child["inner"].get("use")
            if not use:
                if child["name"]:
                    yield child["name"], Item(module.crate, number), is_hidden(child)
                continue
            target = None if use["id"] is None else self.resolve(module.crate, use["id"])
            if target is None and self.is_in_workspace(module.crate, use["id"]):
                sys.exit(f"cannot follow the re-export of {use['source']}")
            if not use["is_glob"]:
                yield use["name"], target, is_hidden(child)
            elif target:
                for name, item, hidden in self.children(target):
                    yield name, item, hidden or is_hidden(child)
            else:
                sys.exit(f"cannot expand the foreign glob import {use['source']}::*")

    def walk(self) -> None:
        root = Item(ROOT_CRATE, self.crates[ROOT_CRATE]["root"])
        queue = deque([(root, Export(ROOT_CRATE, False), {root})])
        while queue:
            module, parent, ancestors = queue.popleft()
            for name, item, hidden in self.children(module):
                export = Export(f"{parent.path}::{identifier(name)}", parent.hidden or hidden)
                if item is None:
                    self.foreign_exports.append(export)
                    continue
                self.exports.setdefault(item, []).append(export)
                if "module" in self.get(item.crate, item.id)["inner"] and item not in ancestors:
                    queue.append((item, export, ancestors | {item}))
        # Members are checked under the first path. Preferring the core's keeps that path the same
        # from release to release, so that --after finds more duplicates.
        for exports in self.exports.values():
            exports.sort(key=lambda e: (e.hidden, not e.in_core, e.path.count("::"), e.path))

    def path(self, crate: str, number: int) -> str:
        """A path by which the test can name the item."""
        item = self.resolve(crate, number)
        if item in self.exports:
            return self.exports[item][0].path
        summary = self.crates[crate]["paths"].get(str(number))
        if summary is None:
            raise UnnameableError(f"a private item of {crate}")
        return foreign_path(summary["path"])


@dataclass(frozen=True)
class Printer:
    """Prints the types and generics of one crate's JSON as Rust."""

    api: Api
    crate: str
    self_type: str = "Self"
    self_trait: str = ""

    def type(self, value: Json) -> str:
        kind, inner = tagged(value)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic":
                return self.self_type if inner == "Self" else str(inner)
            case "primitive":
                return "!" if inner == "never" else str(inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' if len(inner) == 1 else ''})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array" if inner["len"].isalnum():
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = f"{inner['lifetime']} " if inner["lifetime"] else ""
                target = self.type(inner["type"])
                if target.startswith(("dyn ", "impl ")) and " + " in target:
                    target = f"({target})"
                return f"&{lifetime}{'mut ' if inner['is_mutable'] else ''}{target}"
            case "impl_trait":
                return f"impl {self.bounds(inner)}"
            case "dyn_trait":
                traits = [self.binder(t) + self.path(t["trait"]) for t in inner["traits"]]
                return "dyn " + " + ".join(filter(None, [*traits, inner["lifetime"]]))
            case "function_pointer":
                inputs = [input for _, input in inner["sig"]["inputs"]]
                return f"{self.binder(inner)}fn{self.call(inputs, inner['sig']['output'])}"
            case "qualified_path":
                owner = self.type(inner["self_type"])
                if inner["trait"] and inner["trait"]["path"]:
                    owner = f"<{owner} as {self.path(inner['trait'])}>"
                return f"{owner}::{inner['name']}{self.arguments(inner['args'])}"
        raise UnnameableError(kind)

    def path(self, path: Json, extra: Iterable[str] = ()) -> str:
        return self.api.path(self.crate, path["id"]) + self.arguments(path["args"], extra)

    def call(self, inputs: list[Json], output: Json | None) -> str:
        return f"({', '.join(map(self.type, inputs))}){self.returns(output)}"

    def returns(self, output: Json | None) -> str:
        return f" -> {self.type(output)}" if output else ""

    def arguments(self, arguments: Json | None, extra: Iterable[str] = ()) -> str:
        if not arguments:
            return angled(extra)
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return self.call(inner["inputs"], inner["output"])
        parts = []
        for kind, value in map(tagged, inner["args"]):
            if kind == "type":
                parts.append(self.type(value))
            else:
                parts.append(value["expr"] if kind == "const" else value)
        for constraint in inner["constraints"]:
            kind, value = tagged(constraint["binding"])
            bound = f" = {self.type(value['type'])}" if kind == "equality" else None
            parts.append(constraint["name"] + (bound or f": {self.bounds(value)}"))
        return angled([*parts, *extra])

    def binder(self, owner: Json) -> str:
        names = angled(parameter["name"] for parameter in owner["generic_params"])
        return f"for{names} " if names else ""

    def bounds(self, bounds: list[Json]) -> str:
        parts = []
        for kind, inner in map(tagged, bounds):
            if kind == "trait_bound":
                maybe = "?" if inner["modifier"] == "maybe" else ""
                parts.append(self.binder(inner) + maybe + self.path(inner["trait"]))
            elif kind == "outlives":
                parts.append(inner)
            else:
                parts.append(f"use<{', '.join(tagged(name)[1] for name in inner)}>")
        return " + ".join(parts)

    def generics(self, *lists: Json) -> "Generics":
        """Merge generic parameter lists, such as those of an impl and of its method."""
        result = Generics()
        parameters = [parameter for generics in lists for parameter in generics["params"]]
        for parameter in sorted(parameters, key=lambda p: "lifetime" not in p["kind"]):
            kind, inner = tagged(parameter["kind"])
            name = parameter["name"]
            if kind == "const":
                declaration = f"const {name}: {self.type(inner['type'])}"
            elif kind == "type" and inner["is_synthetic"]:
                continue
            else:
                bounds = " + ".join(inner.get("outlives", [])) or self.bounds(
                    inner.get("bounds", [])
                )
                declaration = f"{name}: {bounds}" if bounds else name
            result.names.append(name)
            result.declarations.append(declaration)
        for generics in lists:
            for kind, inner in map(tagged, generics["where_predicates"]):
                if kind == "bound_predicate":
                    subject = self.binder(inner) + self.type(inner["type"])
                    result.predicates.append(f"{subject}: {self.bounds(inner['bounds'])}")
                else:
                    outlives = " + ".join(inner["outlives"])
                    result.predicates.append(f"{inner['lifetime']}: {outlives}")
        return result


@dataclass
class Generics:
    """Generic parameters, in the three forms that a declaration needs."""

    names: list[str] = field(default_factory=list)
    declarations: list[str] = field(default_factory=list)
    predicates: list[str] = field(default_factory=list)

    @property
    def declared(self) -> str:
        return angled(self.declarations)

    @property
    def applied(self) -> str:
        return angled(self.names)

    @property
    def where(self) -> str:
        return f" where {', '.join(self.predicates)}" if self.predicates else ""

    def function(self, parameters: str, body: str) -> str:
        return scoped(f"fn f{self.declared}({parameters}){self.where} {{ {body} }}")


class Generator:
    """Produces the checks of one item."""

    def __init__(self, api: Api, item: Item, unnameable: set[str]) -> None:
        self.api = api
        self.crate = item.crate
        self.exports = api.exports[item]
        self.path = self.exports[0].path
        self.item = api.get(item.crate, item.id)
        self.kind, self.inner = tagged(self.item["inner"])
        self.printer = Printer(api, item.crate)
        self.unnameable = unnameable

    def members(self, numbers: Iterable[int | None]) -> list[Json]:
        return [self.api.get(self.crate, number) for number in numbers if number is not None]

    def optional(self, key: str, checks: Iterator[Check]) -> Iterator[Check]:
        """Pass checks on until one needs a type that cannot be named, and record that."""
        try:
            yield from checks
        except UnnameableError as error:
            self.unnameable.add(f"{key}: {error}")

    def path_checks(self, export: Export) -> Iterator[Check]:
        """What must hold under each of the item's paths."""
        path = export.path
        yield Check(path, f"use {path} as _;")
        if self.kind == "enum":
            # A type alias would pass every other check, but variants cannot be imported from it.
            for variant in self.members(self.inner["variants"]):
                name = f"{path}::{variant['name']}"
                yield Check(name, f"use {name} as _;")
        if self.kind not in ("struct", "enum"):
            return
        generics = self.printer.generics(self.inner["generics"])
        if path != self.path:
            body = f"let _: {self.path}{generics.applied} = x;"
            yield Check(f"{path} same", generics.function(f"x: {path}{generics.applied}", body))
        if self.kind == "struct" and "non_exhaustive" not in self.item["attrs"]:
            shape = self.inner["kind"]
            if shape == "unit" or None not in shape.get("tuple", [None]):
                pattern = path if shape == "unit" else f"{path}(..)"
                code = generics.function(f"x: {path}{generics.applied}", f"let {pattern} = x;")
                yield Check(f"{path} constructor", code)

    def item_checks(self) -> Iterator[Check]:
        """What is checked once, under the item's first path."""
        match self.kind:
            case "function":
                checks = self.signature(self.printer, self.path, self.path, self.inner)
                yield from self.optional(self.path, checks)
            case "constant" | "static":
                checks = self.constant(self.printer, self.path, self.path, self.inner)
                yield from self.optional(self.path, checks)
            case "type_alias":
                yield from self.optional(self.path, self.alias())
            case "struct" | "enum":
                yield from self.data()
                yield from self.impls()
            case "trait":
                yield from self.trait()

    def alias(self) -> Iterator[Check]:
        generics = self.printer.generics(self.inner["generics"])
        body = f"let _: &{self.printer.type(self.inner['type'])} = x;"
        if body.startswith("let _: &dyn"):
            body = f"let _: &({self.printer.type(self.inner['type'])}) = x;"
        code = generics.function(f"x: &{self.path}{generics.applied}", body)
        yield Check(f"{self.path} type", code)

    def constant(
        self, printer: Printer, key: str, value: str, constant: Json, *outer: Json
    ) -> Iterator[Check]:
        body = f"let _: {printer.type(constant['type'])} = {value};"
        # The parameter brings the type's implied lifetime bounds into scope.
        parameter = f"_: &{printer.self_type}" if "'" in printer.self_type else ""
        yield Check(f"{key} type", printer.generics(*outer).function(parameter, body))

    def signature(
        self, printer: Printer, key: str, callee: str, function: Json, *outer: Json
    ) -> Iterator[Check]:
        """A function with the released signature that calls today's function."""
        generics = printer.generics(*outer, function["generics"])
        inputs, output = function["sig"]["inputs"], function["sig"]["output"]
        types = [printer.type(input) for _, input in inputs]
        result = printer.returns(output)
        if inputs and inputs[0][0] == "self" and types[0].startswith("&") and output:
            # A free function has no `self` from which elided lifetimes are taken.
            lifetime = inputs[0][1]["borrowed_ref"]["lifetime"]
            if lifetime in (None, "'_"):
                lifetime = "'this"
                generics.declarations.insert(0, lifetime)
                types[0] = f"&{lifetime} " + types[0].removeprefix("&").removeprefix("'_ ")
            result = printer.returns(name_elided(output, lifetime))
        own = printer.generics(function["generics"]).names
        explicit = angled(name for name in own if not name.startswith("'"))
        parameters, arguments = parameter_lists(types)
        call = f"{callee}{'::' if explicit else ''}{explicit}({arguments})"
        header = function["header"]
        prefix = "async " if header["is_async"] else "const " if header["is_const"] else ""
        body = f"{call}.await" if header["is_async"] else call
        code = f"{prefix}fn f{generics.declared}({parameters}){result}{generics.where} {{ {body} }}"
        yield Check(f"{key} signature", scoped(code))

    def member(self, printer: Printer, owner: str, member: Json, outer: Json) -> Iterator[Check]:
        """A method or an associated constant."""
        kind, inner = tagged(member["inner"])
        key = f"{self.path}::{member['name']}"
        value = f"{owner}::{identifier(member['name'])}"
        try:
            if kind == "function":
                yield from self.signature(printer, key, value, inner, outer)
            else:
                yield from self.constant(printer, key, value, inner, outer)
        except UnnameableError as error:
            self.unnameable.add(f"{key}: {error}")
            yield Check(key, self.name_only(printer, value, inner, outer))

    @staticmethod
    def name_only(printer: Printer, value: str, member: Json, outer: Json) -> str:
        """Call a function without naming its return type, or failing that just name it."""
        try:
            types = [printer.type(type) for _, type in member["sig"]["inputs"]]
            generics = printer.generics(outer, member["generics"])
        except (UnnameableError, KeyError):
            return printer.generics(outer).function("", f"let _ = {value};")
        parameters, arguments = parameter_lists(types)
        return generics.function(parameters, f"let _ = {value}({arguments});")

    def fields(self, shape: Json | str) -> tuple[list[Json], bool]:
        """The public fields of a struct or variant, and whether it has no others."""
        if isinstance(shape, str):
            return [], True
        kind, inner = tagged(shape)
        if kind == "tuple":
            return self.members(inner), None not in inner
        return self.members(inner["fields"]), not inner["has_stripped_fields"]

    def field_type(self, key: str, member: Json) -> str:
        printer = replace(self.printer, self_type=self.own_type())
        try:
            return printer.type(member["inner"]["struct_field"])
        except UnnameableError as error:
            self.unnameable.add(f"{key}: {error}")
            return "_"

    def own_type(self) -> str:
        return self.path + self.printer.generics(self.inner["generics"]).applied

    def data(self) -> Iterator[Check]:
        """Fields and variants."""
        generics = self.printer.generics(self.inner["generics"])
        parameter = f"x: {self.own_type()}"
        patterns = []
        if self.kind == "struct":
            members, complete = self.fields(self.inner["kind"])
            for member in members:
                key = f"{self.path}::{member['name']} field"
                body = f"let _: {self.field_type(key, member)} = x.{identifier(member['name'])};"
                yield Check(key, generics.function(parameter, body))
            patterns.append(self.pattern(self.path, members, self.item))
        else:
            complete = not self.inner["has_stripped_variants"]
            for variant in self.members(self.inner["variants"]):
                path = f"{self.path}::{variant['name']}"
                shape = variant["inner"]["variant"]["kind"]
                members, _ = self.fields(shape)
                if "non_exhaustive" not in variant["attrs"] and "struct" not in shape:
                    wildcards = "" if shape == "plain" else f"({', '.join('_' for _ in members)})"
                    body = f"if let {path}{wildcards} = x {{}}"
                    yield Check(f"{path} pattern", generics.function(parameter, body))
                for member in members:
                    key = f"{path}::{member['name']} field"
                    pattern = f"{path} {{ {identifier(member['name'])}: y, .. }}"
                    body = f"if let {pattern} = x {{ let _: {self.field_type(key, member)} = y; }}"
                    yield Check(key, generics.function(parameter, body))
                if "struct" in shape and self.is_application_api():
                    body = f"if let {self.pattern(path, members, variant)} = x {{}}"
                    yield Check(f"{path} exhaustive", generics.function(parameter, body))
                patterns.append(f"{path} {{ .. }}")
        if complete and "non_exhaustive" not in self.item["attrs"] and self.is_application_api():
            arms = " ".join(f"{pattern} => {{}}" for pattern in patterns)
            code = generics.function(parameter, f"match x {{ {arms} }}")
            yield Check(f"{self.path} exhaustive", code)

    def is_application_api(self) -> bool:
        """Whether the item has a documented path outside `callring::proto`.

        Only such types are pinned against new fields and variants. The core's frames, inputs and
        counters grow with every feature.
        """
        return any(not export.hidden and not export.in_core for export in self.exports)

    @staticmethod
    def pattern(path: str, members: list[Json], owner: Json) -> str:
        parts = [f"{identifier(member['name'])}: _" for member in members]
        if "non_exhaustive" in owner["attrs"]:
            parts.append("..")
        return f"{path} {{ {', '.join(parts)} }}"

    def impls(self) -> Iterator[Check]:
        """Inherent methods and constants, and implemented traits."""
        for block in self.members(self.inner["impls"]):
            impl = block["inner"]["impl"]
            if impl["blanket_impl"] or impl["is_negative"]:
                continue
            if impl["trait"]:
                if impl["trait"]["path"].split("::")[-1] not in IGNORED_TRAITS:
                    key = f"{self.path} impl {impl['trait']['path']}"
                    yield from self.optional(key, self.trait_impl(impl))
                continue
            # `'_` is not allowed in a return type or a where clause.
            target = name_elided(impl["for"], "'any")
            generics = impl["generics"]
            if target != impl["for"]:
                extra = {"name": "'any", "kind": {"lifetime": {"outlives": []}}}
                generics = {**generics, "params": [extra, *generics["params"]]}
            printer = replace(self.printer, self_type=self.printer.type(target))
            for member in self.members(impl["items"]):
                debug_only = "debug_assertions" in json.dumps(member["attrs"])
                condition = "#[cfg(debug_assertions)] " if debug_only else ""
                for check in self.member(printer, f"<{printer.self_type}>", member, generics):
                    yield replace(check, code=condition + check.code)

    def trait_impl(self, impl: Json) -> Iterator[Check]:
        generics = self.printer.generics(impl["generics"])
        lifetime = "'any" if generics.names else "'static"
        target = self.printer.type(name_elided(impl["for"], lifetime))
        printer = replace(self.printer, self_type=target)
        associated = [
            f"{member['name']} = {printer.type(member['inner']['assoc_type']['type'])}"
            for member in self.members(impl["items"])
            if "assoc_type" in member["inner"]
        ]
        bound = printer.path(name_elided(impl["trait"], lifetime), associated)
        if "'any" in target + bound:
            generics.names.insert(0, lifetime)
            generics.declarations.insert(0, lifetime)
        key = f"{self.path} impl {bound}"
        if not generics.names:
            yield Check(key, implements(target, [bound]), (target, bound))
            return
        # The compiler accepts an impl of a subtrait only if the supertrait is implemented.
        code = (
            f"trait Is{generics.declared}: {bound}{generics.where} {{}} "
            f"impl{generics.declared} Is{generics.applied} for {target}{generics.where} {{}}"
        )
        yield Check(key, scoped(code))

    def trait(self) -> Iterator[Check]:
        """A trait's items can be used, and the trait can be implemented as before."""
        generics = self.printer.generics(self.inner["generics"])
        bound = self.path + generics.applied
        printer = replace(self.printer, self_type="This")
        this = {
            "name": f"This: {bound}",
            "kind": {"type": {"bounds": [], "is_synthetic": False}},
        }
        outer = {
            **self.inner["generics"],
            "params": [*self.inner["generics"]["params"], this],
        }
        members = self.members(self.inner["items"])
        for member in members:
            if "assoc_type" in member["inner"]:
                code = printer.generics(outer).function(f"_: &This::{member['name']}", "")
                yield Check(f"{self.path}::{member['name']}", code)
            else:
                yield from self.member(printer, f"<This as {bound}>", member, outer)
        has_types = any("assoc_type" in member["inner"] for member in members)
        if self.inner["is_dyn_compatible"] and not has_types:
            yield Check(f"{self.path} dyn", generics.function(f"_: &dyn {bound}", ""))
        yield from self.optional(self.path, self.implementations(bound, outer, members))

    def implementations(self, bound: str, outer: Json, members: list[Json]) -> Iterator[Check]:
        """One impl with the required items alone, and one more for each provided method."""
        required, provided = [], {}
        for member in members:
            kind, inner = tagged(member["inner"])
            name = member["name"]
            if kind == "assoc_type":
                required.append(f"type {name} = This::{name};")
            elif kind == "assoc_const":
                if inner["value"] is None:
                    type = self.printer.type(inner["type"])
                    required.append(f"const {name}: {type} = This::{name};")
            elif inner["has_body"]:
                provided[name] = self.stub(name, inner)
            else:
                required.append(self.stub(name, inner))
        generics = self.printer.generics(outer)
        if self.inner["bounds"]:
            generics.predicates.append(f"Self: {self.printer.bounds(self.inner['bounds'])}")
        head = f"struct S<T>(T); impl{generics.declared} {bound} for S<This>{generics.where}"
        yield Check(f"{self.path} implement", scoped(f"{head} {{ {' '.join(required)} }}"))
        for name, stub in provided.items():
            code = scoped(f"{head} {{ {' '.join([*required, stub])} }}")
            yield Check(f"{self.path}::{name} override", code)

    def stub(self, name: str, function: Json) -> str:
        generics = self.printer.generics(function["generics"])
        parameters = ", ".join(
            f"{'self' if parameter == 'self' else '_'}: {self.printer.type(type)}"
            for parameter, type in function["sig"]["inputs"]
        )
        result = self.printer.returns(function["sig"]["output"])
        prefix = "async " if function["header"]["is_async"] else ""
        body = "async { loop {} }" if result.startswith(" -> impl std::future") else "loop {}"
        return (
            f"{prefix}fn {identifier(name)}{generics.declared}({parameters}){result}"
            f"{generics.where} {{ {body} }}"
        )


def name_elided(value: Any, lifetime: str) -> Any:
    """Copy a type, with `lifetime` in place of each elided lifetime."""
    if value == "'_":
        return lifetime
    if isinstance(value, list):
        return [name_elided(element, lifetime) for element in value]
    # Function types have an elision scope of their own.
    if not isinstance(value, dict) or "parenthesized" in value or "function_pointer" in value:
        return value
    copy = {key: name_elided(element, lifetime) for key, element in value.items()}
    if "is_mutable" in copy and copy.get("lifetime", "") is None:
        copy["lifetime"] = lifetime
    return copy


def all_checks(api: Api, unnameable: set[str]) -> Iterator[tuple[bool, Check]]:
    """Every check, and whether it belongs in hidden.rs."""
    for export in api.foreign_exports:
        yield export.hidden, Check(export.path, f"use {export.path} as _;")
    for item, exports in api.exports.items():
        generator = Generator(api, item, unnameable)
        for export in exports:
            for check in generator.path_checks(export):
                yield export.hidden, check
        for check in generator.item_checks():
            yield exports[0].hidden, check


def merge_predicates(checks: list[Check]) -> Iterator[Check]:
    """Replace each run of `TYPE: TRAIT` checks of one type by a single check."""
    for type, run in groupby(checks, lambda check: check.predicate and check.predicate[0]):
        if type:
            traits = [check.predicate[1] for check in run if check.predicate]
            yield Check(f"{type} impl", implements(type, traits))
        else:
            yield from run


def run_rustdoc(checkout: Path) -> list[Path]:
    """Document `callring` and the workspace crates that it uses, and return the JSON files."""
    command = ["cargo", "metadata", "--no-deps", "--format-version=1"]
    metadata = json.loads(subprocess.check_output(command, cwd=checkout))
    dependencies = {package["name"]: package["dependencies"] for package in metadata["packages"]}
    names = [ROOT_CRATE]
    for name in names:  # grows while it is read
        for dependency in dependencies[name]:
            if "path" in dependency and not dependency["kind"] and dependency["name"] not in names:
                names.append(dependency["name"])
    unstable = {
        "RUSTC_BOOTSTRAP": "1",
        "RUSTDOCFLAGS": "-Zunstable-options --output-format json --document-hidden-items",
    }
    command = [
        "cargo",
        "doc",
        "--locked",
        "--no-deps",
        "--lib",
        *(f"-p{name}" for name in names),
    ]
    subprocess.run(command, cwd=checkout, env=os.environ | unstable, check=True)
    directory = Path(metadata["target_directory"], "doc")
    return [directory / f"{name.replace('-', '_')}.json" for name in names]


def load(files: Iterable[Path]) -> Api:
    crates = {file.stem: json.loads(file.read_text()) for file in files}
    for name, crate in crates.items():
        if crate["format_version"] != FORMAT_VERSION:
            sys.exit(
                f"{name}: rustdoc JSON format {crate['format_version']}, "
                f"but this script reads format {FORMAT_VERSION} (Rust 1.95)"
            )
    return Api(crates)


def read_keys(file: Path) -> set[str]:
    lines = file.read_text().splitlines() if file.exists() else []
    return {line.strip() for line in lines if line.strip() and not line.startswith("#")}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("release", help="name of the directory to write below tests/api")
    parser.add_argument("checkout", type=Path, help="a checkout of the release")
    parser.add_argument(
        "--after",
        nargs="+",
        default=[],
        help="leave out checks that these releases already have",
    )
    parser.add_argument("--json", type=Path, help="read rustdoc JSON from this directory")
    parser.add_argument("--keys", action="store_true", help="append each check's key as a comment")
    options = parser.parse_args()

    api = load(options.json.glob("*.json") if options.json else run_rustdoc(options.checkout))
    directory = HERE / options.release
    (directory / "examples").mkdir(parents=True, exist_ok=True)
    for example in (options.checkout / "examples").glob("*.rs"):
        if not (copy := directory / "examples" / example.name).exists():
            shutil.copyfile(example, copy)

    unnameable: set[str] = set()
    checks = sorted(set(all_checks(api, unnameable)), key=lambda c: (c[1].key, c[1].code))
    incompatible = read_keys(directory / "incompatible.txt")
    if unknown := incompatible - {check.key for _, check in checks}:
        sys.exit("incompatible.txt has unknown keys:\n" + "\n".join(sorted(unknown)))
    pinned = {
        line
        for release in options.after
        for file in (HERE / release).glob("*.rs")
        for line in file.read_text().splitlines()
    }
    for name, hidden in (("public", False), ("hidden", True)):
        kept = [c for is_in, c in checks if is_in == hidden and c.key not in incompatible]
        lines = [
            f"{check.code} // {check.key}" if options.keys else check.code
            for check in (kept if options.keys else merge_predicates(kept))
            if check.code not in pinned
        ]
        if lines:
            header = f"// The {name} API of {options.release}. @generated by ../generate.py."
            (directory / f"{name}.rs").write_text("\n".join([header, *lines, ""]))
        print(f"{name}: {len(lines)} checks")
    for entry in sorted(unnameable):
        print(f"type not pinned: {entry}", file=sys.stderr)


if __name__ == "__main__":
    main()
