"""Finds in an engine's source the settings that its indexers and KV writers read.

The search starts at each class of an indexer or compressor, and at each function that writes KV
into pages. From such a function it also reaches the constructor's statements that set an attribute
which it uses. It follows the functions and constants that those use, also into the engine's other
modules, and collects every attribute name and string on the way. No engine is imported.
"""

import ast
import gc
import re
from functools import cache
from pathlib import Path

INDEXER = r"(?!\w*(Metadata|Plan|Capturer|Top[Kk]|LoRA|Pattern))\w*(Indexer|Compressor)\w*"
WRITER = (
    r"_?(do_\w*kv_cache_update|\w*set_\w*(kv|index_k|key)\w*_buffer\w*"
    r"|\w*(store|write)_\w*(kv|k)_cache\w*|\w*(reshape|concat)_and_cache\w*)"
)
# A setting is read in the code itself, in a function that it calls, or in one that this calls.
DEPTH = 2


def _kept_for(writer, constructor):
    """Returns the statements of a constructor that set an attribute which `writer` uses."""

    def attributes(node, context):
        return {
            each.attr
            for each in ast.walk(node)
            if isinstance(each, ast.Attribute)
            and isinstance(each.ctx, context)
            and getattr(each.value, "id", "") == "self"
        }

    used = attributes(writer, ast.Load)
    return [each for each in getattr(constructor, "body", ()) if used & attributes(each, ast.Store)]


class Source:
    """The modules of the package in the folder `package`."""

    def __init__(self, package: Path):
        self._package = package
        self._names = cache(self._names)

    def _names(self, module):
        """Maps each top-level name of a module to its definitions, or to (module, name) for an
        import.
        """
        base = self._package.parent.joinpath(*module.split("."))
        path = next(
            (p for p in (base.with_suffix(".py"), base / "__init__.py") if p.exists()), None
        )
        names = {}
        todo = list(ast.parse(path.read_text()).body) if path else []
        for node in todo:
            if isinstance(node, ast.If | ast.Try):
                todo += [*node.body, *node.orelse]
            elif isinstance(node, ast.FunctionDef | ast.ClassDef):
                names.setdefault(node.name, []).append(node)
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                for target in getattr(node, "targets", None) or [node.target]:
                    names.setdefault(getattr(target, "id", ""), []).append(node)
            elif isinstance(node, ast.ImportFrom):
                for name, origin in self._imports(node):
                    names.setdefault(name, []).append(origin)
        return names

    def _imports(self, node):
        ours = not node.level and node.module.partition(".")[0] == self._package.name
        return [(each.asname or each.name, (node.module, each.name)) for each in node.names if ours]

    def _starts(self):
        for path in sorted(self._package.rglob("*.py")):
            parts = path.relative_to(self._package.parent).with_suffix("").parts
            if {"test", "multimodal_gen", "third_party", "kv_connector"} & {*parts}:
                continue
            if not re.search(rf"class {INDEXER}|def {WRITER}\(", path.read_text()):
                continue
            module = ".".join(parts).removesuffix(".__init__")
            for node in (each for some in self._names(module).values() for each in some):
                if isinstance(node, ast.ClassDef) and re.fullmatch(INDEXER, node.name):
                    yield "indexer", module, node
                    continue
                body = node.body if isinstance(node, ast.ClassDef) else [node]
                functions = {each.name: each for each in body if isinstance(each, ast.FunctionDef)}
                for name, writer in functions.items():
                    if re.fullmatch(WRITER, name):
                        for each in (writer, *_kept_for(writer, functions.get("__init__"))):
                            yield "writer", module, each

    def _words(self, module, node, depth, seen):
        if isinstance(node, tuple):
            for each in self._names(node[0]).get(node[1], ()):
                if each != node and not isinstance(each, ast.ClassDef):
                    yield from self._words(node[0], each, depth, seen)
            return
        if seen.get(node, -1) >= depth:
            return
        seen[node], inner, used = depth, {}, set()
        for each in ast.walk(node):
            if isinstance(each, ast.Attribute):
                yield each.attr
            elif isinstance(each, ast.Constant) and isinstance(each.value, str):
                yield each.value
            elif isinstance(each, ast.ImportFrom):
                inner |= {name: [origin] for name, origin in self._imports(each)}
            elif isinstance(each, ast.Name):
                used.add(each.id)
        for name in used if depth else ():
            for each in inner.get(name) or self._names(module).get(name, ()):
                if not isinstance(each, ast.ClassDef):
                    yield from self._words(module, each, depth - 1, seen)

    def words(self):
        """Returns, for "indexer" and for "writer", each word with a place that reads it."""
        found, seen = {"indexer": {}, "writer": {}}, {"indexer": {}, "writer": {}}
        gc.disable()  # Collections would walk the syntax trees again and again.
        try:
            for kind, module, node in self._starts():
                for word in self._words(module, node, DEPTH, seen[kind]):
                    found[kind].setdefault(word, f"{module}:{node.lineno}")
        finally:
            gc.enable()
        return found
