"""Checks that a change touches only comments and docstrings.

    python tests/support/same_tokens.py COMMIT [OTHER_COMMIT]

Without a second commit, it compares the first with the work tree. It prints each Python or C++ file
whose code differs, and exits with 1 if there is any.
"""

import ast
import re
import subprocess
import sys
from pathlib import Path

CPP_TOKEN = re.compile(
    r"""R"(\w*)\(.*?\)\1" | "(?:\\.|[^"\\])*" | //[^\n]* | /\*.*?\*/
      | \d[\w'.]* | '(?:\\.|[^'\\])+' | \w+ | \S""",
    re.DOTALL | re.VERBOSE,
)


class WithoutDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node):
        is_text = isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
        return None if is_text else node


def code_of(name, source):
    if name.endswith((".py", ".pyi")):
        return ast.dump(WithoutDocstrings().visit(ast.parse(source)))
    return [each[0] for each in CPP_TOKEN.finditer(source) if not each[0].startswith(("//", "/*"))]


def git(*words):
    return subprocess.check_output(["git", *words], text=True)


def files_with_changed_code(before, after=None):
    commits = [before, after] if after else [before]
    sources = ["*.py", "*.pyi", "*.h", "*.cc", "*.cu"]
    for line in git("diff", "--name-status", "--no-renames", *commits, "--", *sources).splitlines():
        status, name = line.split("\t")
        if status != "M":
            yield name
            continue
        new = git("show", f"{after}:{name}") if after else Path(name).read_text()
        if code_of(name, git("show", f"{before}:{name}")) != code_of(name, new):
            yield name


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3) or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    changed = list(files_with_changed_code(*sys.argv[1:]))
    print("\n".join(changed) or "Only comments and docstrings differ.")
    sys.exit(bool(changed))
