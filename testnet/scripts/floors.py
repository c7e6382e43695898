#!/usr/bin/env python3
"""Checks that imports in node/ point down, and that no files of a crate import each other in a circle.

    testnet/scripts/floors.py [WORKSPACE]

A module and its own submodules may import each other. Tests may import anything.
"""

import re
import sys
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

Module = tuple[str, ...]
Graph = dict[Module, set[Module]]

CRATES = ["store", "p2p", "node", "cli", "testnet", "testnet/sim"]
# The top-level modules of node/, from the ground up.
FLOORS = [
    ["sys"],
    ["api", "config", "metrics"],
    ["auth", "bucket", "caches", "nix_store"],
    ["transfer"],
    ["cluster"],
    ["keeper"],
    ["sharing", "upstream"],
    ["service"],
    ["http"],
    ["node", "offline", "fuzz"],
]
USE = re.compile(r"\buse ([\w:{},\s*]+);")
RE_EXPORT = re.compile(r"\bpub\S* " + USE.pattern)
PATH = re.compile(r"\b(?:crate|super)(?:::\w+)+")
COMMENTS_AND_TESTS = re.compile(r"^ *//[^\n]*|^mod tests \{.*?^\}", re.MULTILINE | re.DOTALL)


def main(workspace: Path) -> int:
    faults: list[str] = []
    for crate in CRATES:
        graph = imports(workspace / crate / "src")
        found = set(circles(graph)) | set(upward_imports(graph) if crate == "node" else [])
        faults += (f"{crate}: {fault}" for fault in sorted(found))
    for fault in faults:
        print(f"import rule: {fault}", file=sys.stderr)
    return 1 if faults else 0


def upward_imports(graph: Graph) -> Iterator[str]:
    floor = {name: number for number, names in enumerate(FLOORS) for name in names}
    for module, used in graph.items():
        if module and module[0] not in floor:
            yield f"{module[0]} is on no floor: add it to FLOORS in {Path(__file__).name}"
        elif module:
            above = (other for other in used if other and floor.get(other[0], 0) > floor[module[0]])
            yield from (f"{name(module)} imports {name(other)} from above" for other in above)


def circles(graph: Graph) -> Iterator[str]:
    """A circle is allowed only if it leads both into a submodule and back to a parent."""
    no_parents = {m: {o for o in used if not contains(o, m)} for m, used in graph.items()}
    no_children = {m: {o for o in used if not contains(m, o)} for m, used in graph.items()}
    for edges in (no_parents, no_children):
        try:
            TopologicalSorter(edges).prepare()
        except CycleError as error:
            yield "circle: " + " -> ".join(map(name, reversed(error.args[1])))


def imports(source: Path) -> Graph:
    """Maps each module to the modules that define the names it uses."""
    files = {file.relative_to(source).with_suffix("").parts: file for file in source.rglob("*.rs")}
    modules = {() if m == ("lib",) else m: file for m, file in files.items() if "tests" not in m}
    code = {m: COMMENTS_AND_TESTS.sub("", file.read_text()) for m, file in modules.items()}

    def paths(module: Module, trees: list[str]) -> list[Module]:
        return [
            absolute(module, path)
            for tree in trees
            for path in leaves(tree)
            if path[0] in ("crate", "self", "super") or module + path[:1] in modules
        ]

    re_exports = {
        module + path[-1:]: path
        for module, text in code.items()
        for path in paths(module, RE_EXPORT.findall(text))
    }

    def home(path: Module) -> Module:
        if not path or path in modules:
            return path
        return home(re_exports.get(path, path[:-1]))

    return {
        module: set(map(home, paths(module, USE.findall(text) + PATH.findall(USE.sub("", text)))))
        for module, text in code.items()
    }


def leaves(tree: str) -> Iterator[Module]:
    """Expands `a::{b, c::d}` into its paths."""
    prefixes: list[Module] = [()]
    for text, end in re.findall(r"([^{},]*)([{},]|$)", re.sub(r"\sas\s+\w+", "", tree)):
        path = prefixes[-1] + tuple(re.findall(r"\w+", text))
        if end == "{":
            prefixes.append(path)
        elif text.strip():
            yield path[:-1] if path[-1] == "self" else path
        if end == "}":
            prefixes.pop()


def absolute(module: Module, path: Module) -> Module:
    match path[:1]:
        case ("crate",):
            return path[1:]
        case ("super",):
            return absolute(module[:-1], path[1:])
        case ("self",):
            return module + path[1:]
        case _:
            return module + path


def contains(outer: Module, inner: Module) -> bool:
    return inner[: len(outer)] == outer


def name(module: Module) -> str:
    return ("/".join(module) or "lib") + ".rs"


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[2]))
