"""The notices and licence texts that must accompany the binaries."""
import re
import textwrap
from pathlib import Path

from .binary import Build
from .components import Crate
from .release import CHECKOUT, Architecture, Release, ReleaseError

COMMON = Path("/usr/share/common-licenses")
# Debian's summaries of the libraries that the toolchain links, and the licences to which they refer.
SYSTEM_TEXTS = {
    "GNU C Library": Path("/usr/share/doc/libc6/copyright"),
    "libseccomp": Path("/usr/share/doc/libseccomp2/copyright"),
    "libgcc": Path("/usr/share/doc/libgcc-s1/copyright"),
    "GNU C Library and libseccomp: LGPL 2.1": COMMON / "LGPL-2.1",
    "libgcc: GPL 3": COMMON / "GPL-3",
    "Rust library, Kubernetes, kubectl and the Gateway API: Apache License 2.0": COMMON / "Apache-2.0",
}
LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.(rs|py|sh|html|toml|ya?ml)$)", re.IGNORECASE)


def licence_texts(crate: Crate) -> list[str]:
    """Includes those of the C libraries that some crates bundle."""
    files = sorted(path for depth in ("*", "*/*", "*/*/*") for path in crate.source.glob(depth) if LICENCE_FILE.match(path.name))
    texts = [path.read_text(encoding="utf-8", errors="replace").strip() for path in files if path.is_file()]
    # A link in the crate's repository is sometimes published as a file that holds only the path.
    if texts := [text for text in texts if len(text) > 100]:
        return texts
    for licence in crate.licence.split(" OR "):
        if (COMMON / licence).is_file():
            return [(COMMON / licence).read_text().strip()]
    if "MIT" in crate.licence.split(" OR "):
        holders = ", ".join(crate.authors) or f"the authors of {crate.name}"
        return [f"Copyright {holders}\n\n{(Path(__file__).parent / 'MIT.txt').read_text().strip()}"]
    raise ReleaseError(f"the crate {crate.name} {crate.version} contains no text of its licence {crate.licence!r}: add one in {__file__}")


def section(title: str, body: str) -> str:
    return f"{'=' * 100}\n{textwrap.fill(title, 100, break_on_hyphens=False)}\n{'=' * 100}\n\n{body.strip()}\n\n\n"


def text(release: Release, builds: list[Build], crates: dict[Architecture, list[Crate]]) -> bytes:
    sections = [section(f"Coracle {release.version}, built from commit {release.commit}", (CHECKOUT / "NOTICE").read_text())]
    versions = [f"{build.arch.name}: {name} {version}" for build in builds for name, version in build.libraries.items()]
    if versions:
        sections.append(section("Versions of the Debian packages that were linked", "\n".join(versions)))
    sections += [section(title, path.read_text(encoding="utf-8")) for title, path in SYSTEM_TEXTS.items()]
    users: dict[str, list[str]] = {}
    for crate in sorted(set().union(*crates.values())):
        for licence in dict.fromkeys(licence_texts(crate)):
            users.setdefault(licence, []).append(f"{crate.name}@{crate.version}")
    sections += [section(", ".join(names), licence) for licence, names in users.items()]
    return "".join(sections).encode()
