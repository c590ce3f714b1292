"""MkDocs hook that adds linked files from outside docs/, so that links work both on the site and in a clone."""

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

DOCS = Path(__file__).resolve().parent
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w./-]+(?=[#)])")


def site_path(path: Path) -> Path:
    """Return the location of a repository file on the site. Source files become pages."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS)
    name = str(path.relative_to(DOCS.parent)).lstrip(".").removesuffix(".md")
    return Path("repository", f"{name}.md")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add every file reachable from the README or a page, and rewrite the links. MkDocs reports broken ones."""
    paths = [DOCS.parent / "README.md", *DOCS.glob("*.md")]

    def rewrite_link(match: re.Match[str]) -> str:
        target = (path.parent / match[0]).resolve()
        if target.is_file() and not target.is_relative_to(DOCS) and target not in paths:
            paths.append(target)
        return os.path.relpath(site_path(target), site_path(path).parent)

    for path in paths:  # grows as links are found
        text, uri = path.read_text(), site_path(path).as_posix()
        if path.suffix == ".md":
            text = RELATIVE_LINK.sub(rewrite_link, text)
        else:
            title = path.relative_to(DOCS.parent)
            text = f"---\nsearch: {{exclude: true}}\n---\n# `{title}`\n\n````{path.suffix[1:]}\n{text}````\n"
        if existing := files.get_file_from_path(uri):
            files.remove(existing)
        files.append(File.generated(config, uri, content=text))
    return files
