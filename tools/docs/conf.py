"""Sphinx configuration for `make docs`, which renders the same Markdown files that GitHub shows.

The sections and links of docs/README.md become the site navigation. Sphinx warns about any page that is missing
from the navigation, and a warning fails the build.
"""

import posixpath
import re

from sphinx.application import Sphinx

project = "ztmesh"
html_title = project
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = ["README.md", "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md", "controlplane/README.md", "docs/**.md"]
html_theme = "furo"
html_copy_source = html_show_copyright = html_show_sphinx = False
myst_heading_anchors = 4  # Generate the same heading anchors as GitHub.


def toctree(pages: list[str], caption: str = "") -> str:
    """Returns a hidden table of contents, which Sphinx shows only in the navigation."""
    options = ":hidden:\n" + (f":caption: {caption}\n" if caption else "")
    return "\n```{toctree}\n" + options + "\n".join(pages) + "\n```\n"


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Appends one table of contents for each section of docs/README.md to the root page."""
    if page != root_doc:
        return
    app.env.note_dependency(app.srcdir / "docs/README.md")  # An incremental build must notice new pages.
    source[0] += toctree(["docs/README"])
    for section in (app.srcdir / "docs/README.md").read_text().split("\n## ")[1:]:
        links = re.findall(r"\]\(([^):#]+)\.md\)", section)
        source[0] += toctree([posixpath.normpath(f"docs/{link}") for link in links], section.splitlines()[0])


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)
