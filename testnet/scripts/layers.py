#!/usr/bin/env python3
"""Checks that imports in node/ point down, that no command imports another, and for circles.

    testnet/scripts/layers.py [WORKSPACE]

Circles count between files, a parent and its children included, and between folders.
Tests may import anything.
"""

import re
import sys
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

Module = tuple[str, ...]
Graph = dict[Module, set[Module]]

CRATES = ["store", "p2p", "node", "cli", "testnet", "testnet/sim"]
# The front page of node/ has a table of its modules, with one row for each layer and the highest first.
FRONT_PAGE = Path(__file__).parents[2] / "node/src/lib.rs"
LAYER_ROWS = re.findall(r"^//! \| (`.*?) \|", FRONT_PAGE.read_text().split("# Layers")[1], re.MULTILINE)
LAYERS: list[list[str]] = [re.findall(r"`(\w+)`", row) for row in reversed(LAYER_ROWS)]
USE = re.compile(r"\buse ([\w:{},\s*]+);")
RE_EXPORT = re.compile(r"\bpub\S* " + USE.pattern)
PATH = re.compile(r"\b(?:crate|super)(?:::\w+)+")
COMMENTS_AND_TESTS = re.compile(r"^ *//[^\n]*|^mod tests \{.*?^\}", re.MULTILINE | re.DOTALL)


def main(workspace: Path) -> int:
    faults: list[str] = []
    for crate in CRATES:
        graph = imports(workspace / crate / "src")
        found = set(circles(graph)) | set(upward_imports(graph) if crate == "node" else [])
        found |= set(imports_between_commands(graph) if crate == "cli" else [])
        faults += (f"{crate}: {fault}" for fault in sorted(found))
    for fault in faults:
        print(f"import rule: {fault}", file=sys.stderr)
    return 1 if faults else 0


def upward_imports(graph: Graph) -> Iterator[str]:
    layer = {name: number for number, names in enumerate(LAYERS) for name in names}
    for module, used in graph.items():
        if module and module[0] not in layer:
            yield f"{module[0]} is in no layer: add it to the table in node/src/lib.rs"
        elif module:
            above = (other for other in used if other and layer.get(other[0], 0) > layer[module[0]])
            yield from (f"{name(module)} imports {name(other)} from above" for other in above)


def imports_between_commands(graph: Graph) -> Iterator[str]:
    for module, used in graph.items():
        if len(module) > 1 and module[0] == "commands":
            others = (other for other in used if other[:1] == module[:1] and other[:2] != module[:2])
            yield from (f"{name(module)} imports the command {name(other)}" for other in others)


def circles(graph: Graph) -> Iterator[str]:
    for cycle in cycles(graph):
        yield "circle: " + " -> ".join(map(name, cycle))
    for cycle in cycles(folders(graph)):
        if not all(other in graph.get(module, ()) for module, other in pairwise(cycle)):
            yield "circle of folders: " + " -> ".join("/".join(module) for module in cycle)


def cycles(graph: Graph) -> Iterator[list[Module]]:
    """Finds a cycle and cuts it, until none is left."""
    edges = {module: sorted(graph[module] - {module}) for module in sorted(graph)}
    while True:
        try:
            TopologicalSorter(edges).prepare()
            return
        except CycleError as error:
            cycle = error.args[1][::-1]
            edges[cycle[0]].remove(cycle[1])
            yield cycle


def folders(graph: Graph) -> Graph:
    """Lifts each import to the siblings that hold its ends: a/x -> b/y becomes a -> b."""
    lifted: Graph = {}
    for module, used in graph.items():
        for other in used:
            for depth, (ours, theirs) in enumerate(zip(module, other), start=1):
                if ours != theirs:
                    lifted.setdefault(module[:depth], set()).add(other[:depth])
                    break
    return lifted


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


def name(module: Module) -> str:
    return ("/".join(module) or "lib") + ".rs"


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[2]))
