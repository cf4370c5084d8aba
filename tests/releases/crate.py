"""Runs rustdoc or rustc on the files that a `cargo build --message-format json` has left.

    crate.py MESSAGES document OUTPUT    writes the library's public items as rustdoc's JSON
    crate.py MESSAGES check MAIN...      checks the types of programs, and of their tests, against the library
    crate.py MESSAGES link OUTPUT NAME   links the library as a shared one, with that soname

`cargo doc` and `cargo check` would compile all dependencies again.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any

Message = dict[str, Any]


class Build:
    """The library `plimsoll`, as cargo has built it."""

    def __init__(self, path: Path) -> None:
        self.messages: list[Message] = [json.loads(line) for line in path.read_text().splitlines()]
        self.library = self.artifact("plimsoll")
        self.root = Path(self.library["manifest_path"]).parent
        packages = tomllib.loads((self.root / "Cargo.lock").read_text())["package"]
        self.package = next(package for package in packages if package["name"] == "plimsoll")

    def artifact(self, dependency: str) -> Message:
        """Returns the library for `NAME` or `NAME VERSION`; an empty message if it was not built."""
        name, _, version = dependency.partition(" ")
        found = [
            message
            for message in self.messages
            if message["reason"] == "compiler-artifact"
            and (message["target"]["name"] == name.replace("-", "_") or f"#{name}@" in message["package_id"])
            and message["target"]["kind"] not in (["bin"], ["custom-build"])
            and message["package_id"].endswith(version)
        ]
        # Build scripts may use a second copy, which is not optimised.
        return max(found, key=lambda message: message["profile"]["opt_level"], default={})

    def flags(self, names: list[str]) -> list[str]:
        """Returns the flags that make these libraries available."""
        flags = ["--edition=2024", "--cap-lints=allow"]
        for artifact in filter(None, map(self.artifact, names)):
            flags.append(f"--extern={artifact['target']['name']}={artifact['filenames'][0]}")
        libraries = (name for message in self.messages for name in message.get("filenames", []))
        directories = {Path(name).parent for name in libraries if name.endswith((".rmeta", ".so"))}
        return flags + [f"-Ldependency={directory}" for directory in directories]

    def environment(self) -> dict[str, str]:
        """Returns the variables that the library's source may read."""
        variables = {"CARGO_PKG_VERSION": self.package["version"], "CARGO_MANIFEST_DIR": str(self.root)}
        for part, number in zip(("MAJOR", "MINOR", "PATCH"), self.package["version"].split("."), strict=True):
            variables[f"CARGO_PKG_VERSION_{part}"] = number
        for message in self.messages:
            if message["reason"] == "build-script-executed" and message["package_id"] == self.library["package_id"]:
                variables.update(message["env"], OUT_DIR=message["out_dir"])
        return os.environ | variables


def document(build: Build, scratch: Path, output: str) -> int:
    command = ["rustdoc", build.library["target"]["src_path"], "--crate-name=plimsoll", f"--out-dir={scratch}"]
    command += ["-Zunstable-options", "--output-format=json", "--document-private-items", "--document-hidden-items"]
    command += [f'--cfg=feature="{feature}"' for feature in build.library["features"]]
    command += build.flags(build.package["dependencies"])
    # The JSON format is unstable. The toolchain is pinned, and writes both sides of a comparison.
    status = subprocess.run(command, env=build.environment() | {"RUSTC_BOOTSTRAP": "1"}, check=False).returncode
    if status == 0:
        shutil.move(scratch / "plimsoll.json", output)
    return status


def check(build: Build, scratch: Path, programs: list[str]) -> int:
    flags = build.flags(["plimsoll", *build.package["dependencies"]])
    for program in programs:
        command = ["rustc", program, "--test", "--emit=metadata", f"--out-dir={scratch}", *flags]
        if subprocess.run(command, env=build.environment(), check=False).returncode != 0:
            print(f"{program} no longer compiles", file=sys.stderr)
            return 1
    return 0


def link(build: Build, output: str, soname: str) -> int:
    command = ["rustc", "-", "--crate-type=cdylib", "-Cstrip=debuginfo", f"-Clink-arg=-Wl,-soname,{soname}"]
    command += ["-o", output, *build.flags(["plimsoll"])]
    return subprocess.run(command, input=b"extern crate plimsoll;", check=False).returncode


def main() -> int:
    with tempfile.TemporaryDirectory() as scratch:
        match sys.argv[1:]:
            case [messages, "document", output]:
                return document(Build(Path(messages)), Path(scratch), output)
            case [messages, "check", *programs] if programs:
                return check(Build(Path(messages)), Path(scratch), programs)
            case [messages, "link", output, soname]:
                return link(Build(Path(messages)), output, soname)
            case _:
                print(__doc__, file=sys.stderr)
                return 2


if __name__ == "__main__":
    sys.exit(main())
