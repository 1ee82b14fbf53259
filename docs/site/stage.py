"""Copies the manual to target/site, with links and navigation as the site needs them. docs/site/build runs it."""
import argparse
import json
import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
INDEX = DOCS / "README.md"
OUT = ROOT / "target/site"
# A block or a span of code is matched first, so that nothing in it counts as a link.
CODE_OR_LINK = re.compile(r"^```.*?^```|`[^`\n]*`|(!?)\[((?:[^\[\]`]|`[^`\n]*`)*)\]\(([^)\s]+)\)", re.MULTILINE | re.DOTALL)
Navigation = list[dict[str, "str | Navigation"]]


def staged_path(file: Path) -> Path:
    """Where a file of the repository is on the site."""
    if file == INDEX:
        return Path("index.md")
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS)
    # Browsers show text, but download YAML.
    return file.relative_to(ROOT).with_name(file.name if file.suffix == ".md" else f"{file.name}.txt")


def read_index() -> tuple[Navigation, list[Path]]:
    """The headings and lists of the index as navigation, and the pages in them."""
    navigation: Navigation = [{"Home": "index.md"}]
    levels = [navigation]
    pages = [INDEX]
    for line in INDEX.read_text().splitlines():
        if heading := re.fullmatch(r"#(#+) (.+)", line):
            del levels[len(heading[1]):]
            section: Navigation = []
            levels[-1].append({heading[2]: section})
            levels.append(section)
        elif entry := re.fullmatch(r"- \[(.+)\]\((.+)\)", line):
            pages.append((DOCS / entry[2]).resolve())
            levels[-1].append({entry[1]: str(staged_path(pages[-1]))})
    return navigation, pages


def rewrite_links(page: Path, files: set[Path], source_url: str | None) -> str:
    """The text of a page. A link to a file that the site lacks leads to the repository, or else names the file."""

    def rewrite(found: re.Match[str]) -> str:
        mark, text, target = found.groups()
        if target is None or re.match(r"#|[a-z]+:", target):
            return found[0]
        path, separator, anchor = target.partition("#")
        file = (page.parent / path).resolve()
        if not file.exists():
            sys.exit(f"{page.relative_to(ROOT)}: the link to {target} leads nowhere")
        name = file.relative_to(ROOT)
        if file in files:
            address = os.path.relpath(staged_path(file), staged_path(page).parent)
        elif source_url:
            address = f"{source_url.rstrip('/')}/{name}"
        else:
            return f"`{name}`" if str(name).endswith(text.strip("`")) else f"{text} (`{name}`)"
        return f"{mark}[{text}]({address}{separator}{anchor})"

    return CODE_OR_LINK.sub(rewrite, page.read_text())


def main() -> None:
    parser = argparse.ArgumentParser(prog="docs/site/build")
    parser.add_argument("--url", help="the address under which the site will be published")
    parser.add_argument("--source", help="the address to which the path of a source file is appended")
    options = parser.parse_args()
    navigation, pages = read_index()
    if unlisted := set(DOCS.rglob("*.md")) - set(pages):
        sys.exit(f"docs/README.md does not list {', '.join(sorted(str(page.relative_to(DOCS)) for page in unlisted))}")
    others = [*(DOCS / "images").iterdir(), *DOCS.glob("*.yaml"), *(ROOT / "examples").glob("*.yaml")]

    shutil.rmtree(OUT, ignore_errors=True)
    for file in pages + others:
        copy = OUT / "source" / staged_path(file)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file in others:
            shutil.copy(file, copy)
            continue
        # A search should lead to the task before the rules.
        rank = "---\nsearch:\n  boost: 2\n---\n" if file.parent.name == "guide" else ""
        copy.write_text(rank + rewrite_links(file, {*pages, *others}, options.source))
    settings = (DOCS / "site/settings.yml").read_text() + f"nav: {json.dumps(navigation)}\n"
    if options.url:
        settings += f"site_url: {json.dumps(options.url)}\n"
    (OUT / "mkdocs.yml").write_text(settings)


if __name__ == "__main__":
    main()
