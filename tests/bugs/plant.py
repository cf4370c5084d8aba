"""Plants the bugs of patches in a copy of the tree, all at once. PLIMSOLL_BUG selects one of them at run time.

    plant.py TREE PATCH..    changes the sources in TREE
    plant.py --check PATCH.. changes nothing

A patch may change only the bodies of functions. Each of those functions gets one body for each of its bugs, and its
own body last. One build therefore serves all bugs.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

# A function as rustfmt writes it. The group `body` has the lines between its braces.
FUNCTION = re.compile(
    r"^(?P<indent> *)(?:pub(?:\([^)]*\))? )?(?:async )?fn (?:[^{;]|; )*\{\n(?P<body>.*?)^(?P=indent)\}$",
    re.MULTILINE | re.DOTALL,
)

SWITCH = """
fn is_planted(bug: u32) -> bool {
    static CHOSEN: std::sync::LazyLock<Option<u32>> =
        std::sync::LazyLock::new(|| std::env::var("PLIMSOLL_BUG").ok()?.parse().ok());
    *CHOSEN == Some(bug)
}
"""

# For each source file and each number of a function in it: the bugs, with their bodies.
Variants = dict[str, dict[int, list[tuple[int, str]]]]


def split(source: str) -> list[str]:
    """Returns the parts of a source file. Each second part is the body of a function."""
    cuts = [0]
    for function in FUNCTION.finditer(source):
        cuts += function.span("body")
    return [source[begin:end] for begin, end in zip(cuts, [*cuts[1:], len(source)], strict=True)]


def patched_sources(tree: Path, patch: Path) -> dict[str, str]:
    """Returns the files that a patch changes, with their new content."""
    names = re.findall(r"^\+\+\+ b/(\S+)", patch.read_text(), re.MULTILINE)
    with tempfile.TemporaryDirectory() as directory:
        for name in names:
            Path(directory, name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(tree / name, Path(directory, name))
        if subprocess.run(["git", "apply", patch.resolve()], cwd=directory, check=False).returncode != 0:
            raise ValueError("it does not apply; adapt it to the code")
        return {name: Path(directory, name).read_text() for name in names}


def add_variants(variants: Variants, tree: Path, patch: Path) -> None:
    bug = int(patch.name.split("-")[0])
    for name, source in patched_sources(tree, patch).items():
        before = split((tree / name).read_text())
        after = split(source)
        if before[::2] != after[::2]:
            raise ValueError(f"it changes {name} outside of a function's body; move the bug into a function")
        for number, (own, changed) in enumerate(zip(before, after, strict=True)):
            if own != changed:
                variants[name][number].append((bug, changed))


def plant(tree: Path, variants: Variants) -> None:
    for name, functions in variants.items():
        parts = split((tree / name).read_text())
        for number, bodies in functions.items():
            branches = "".join(f"if crate::is_planted({bug}) {{\n{body}}} else " for bug, body in bodies)
            parts[number] = f"{branches}{{\n{parts[number]}}}\n"
        (tree / name).write_text("".join(parts))
    with (tree / "src/lib.rs").open("a") as root:
        root.write(SWITCH)


def main(place: str, *patches: str) -> int:
    only_checks = place == "--check"
    tree = Path() if only_checks else Path(place)
    variants: Variants = defaultdict(lambda: defaultdict(list))
    failures = 0
    for patch in patches:
        try:
            add_variants(variants, tree, Path(patch))
        except (OSError, ValueError) as error:
            print(f"{patch}: {error}", file=sys.stderr)
            failures += 1
    if failures == 0 and not only_checks:
        plant(tree, variants)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
