"""MkDocs's hooks: they let pages whose links are written for a forge work as a site too.

The Markdown files of the repository's root become pages, with the README as the first. A link to
a source file becomes its path, since the site does not hold the source.
"""

from __future__ import annotations

import logging
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
ROOT_PAGES = {ROOT / "README.md": "index.md"} | {
    ROOT / name: name for name in ("SECURITY.md", "CHANGELOG.md", "CONTRIBUTING.md")
}
CODE_OR_LINK = re.compile(
    r"```.*?```|`[^`\n]*`|\[([^\[\]]*)\]\((?!https?:)([^)#\s]+)(#[^)\s]*)?\)", re.DOTALL
)
_log = logging.getLogger("mkdocs.hooks")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds the root's pages."""
    for path, name in ROOT_PAGES.items():
        files.append(File.generated(config, name, content=path.read_text()))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rewrites the links that enter or leave docs/. A broken one fails a strict build."""
    folder = ROOT if page.file.src_uri in ROOT_PAGES.values() else DOCS

    def rewritten(found: re.Match[str]) -> str:
        text, link, anchor = found.groups("")
        if not link:  # A forge needs `a\|b` in a table, where MkDocs would show the backslash.
            return found[0] if found[0].startswith("```") else found[0].replace("\\|", "|")
        target = Path(os.path.normpath(folder / link))
        if target in ROOT_PAGES or target.is_relative_to(DOCS):
            return f"[{text}]({ROOT_PAGES.get(target) or target.relative_to(DOCS)}{anchor})"
        if not target.exists():
            _log.warning("%s links to %s, which does not exist", page.file.src_uri, link)
        path = os.path.relpath(target, ROOT)
        return f"`{path}`" if path.endswith(text.strip("`/")) else f"{text} (`{path}`)"

    return CODE_OR_LINK.sub(rewritten, markdown)
