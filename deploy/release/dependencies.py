#!/usr/bin/env python3
"""Lists the work of others that is in a release.

    deploy/release/dependencies.py DEBIAN PREFIX

It writes PREFIX-dependencies.cdx.json, in the format CycloneDX for scanners, and PREFIX-licenses.txt for people.
DEBIAN is the folder with the packages that `build` has fetched and unpacked.
"""

import json
import re
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

TARGETS = ["x86_64-unknown-linux-gnu", "aarch64-unknown-linux-gnu"]
NOTICE = re.compile(r"licen[cs]e|copying|copyright|notice", re.IGNORECASE)


@dataclass
class Part:
    name: str
    version: str
    license: str
    purl: str
    notices: list[Path]
    remark: str = ""


def output(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def notices(folder):
    return sorted(file for file in folder.iterdir() if file.is_file() and NOTICE.match(file.name))


def linked_packages():
    """Cargo's packages in the binary. Macros and build scripts only run on the build host."""
    tree = output("cargo", "tree", "--locked", "-p", "packetboat", "--prefix=none",
                  "--edges=normal,no-proc-macro", *(f"--target={target}" for target in TARGETS))
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    metadata = output("cargo", "metadata", "--locked", "--format-version=1",
                      *(f"--filter-platform={target}" for target in TARGETS))
    return [it for it in json.loads(metadata)["packages"] if (it["name"], "v" + it["version"]) in linked]


def crate(package):
    name, version = package["name"], package["version"]
    # Old crates write `/` for OR.
    license = re.sub(r"\s*/\s*", " OR ", package["license"])
    return Part(name, version, license, f"pkg:cargo/{name}@{quote(version)}", notices(Path(package["manifest_path"]).parent))


def c_libraries(packages):
    """Three crates contain a library in C, which has its own version and its own advisories."""
    folders = {package["name"]: Path(package["manifest_path"]).parent for package in packages}
    header = (folders["libsqlite3-sys"] / "sqlite3/sqlite3.h").read_text()
    version = re.search(r'#define SQLITE_VERSION +"(.*)"', header)[1]
    yield Part("SQLite", version, "blessing", f"pkg:generic/sqlite@{version}", [], "public domain")
    zstd = folders["zstd-sys"] / "zstd"
    numbers = re.findall(r"#define ZSTD_VERSION_(?:MAJOR|MINOR|RELEASE) +(\d+)", (zstd / "lib/zstd.h").read_text())
    version = ".".join(numbers)
    yield Part("Zstandard", version, "BSD-3-Clause", f"pkg:generic/zstd@{version}", [zstd / "LICENSE"])
    aws_lc = folders["aws-lc-sys"] / "aws-lc"
    header = (aws_lc / "include/openssl/base.h").read_text()
    version = re.search(r'#define AWSLC_VERSION_NUMBER_STRING "(.*)"', header)[1]
    yield Part("AWS-LC", version, "Apache-2.0 OR ISC", f"pkg:generic/aws-lc@{version}", notices(aws_lc))


def system_parts(debian):
    version = output("rustc", "--version").split()[1]
    yield Part("Rust standard library", version, "MIT OR Apache-2.0", f"pkg:generic/rust@{version}", [])
    common = Path("/usr/share/common-licenses")
    for package, folder, license, text, remark in [
        ("libc6-dev", "amd64", "LGPL-2.1-or-later", "LGPL-2.1", "glibc, in the static binaries, images, RPMs and arm64 package"),
        ("ca-certificates", "certificates", "MPL-2.0", "MPL-2.0", "only in the images"),
    ]:
        version = output("dpkg-deb", "--field", next(debian.glob(f"{package}_*.deb")), "Version")
        purl = f"pkg:deb/debian/{package}@{quote(version)}?distro=debian-12"
        copyright = debian / folder / "usr/share/doc" / package / "copyright"
        yield Part(package, version, license, purl, [copyright, common / text], remark)


def bill(version, parts):
    def component(part):
        known = {"type": "library", "name": part.name, "version": part.version, "purl": part.purl}
        return known | {"licenses": [{"expression": part.license}]} | ({"description": part.remark} if part.remark else {})

    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "packetboat", "version": version}},
        "components": [component(part) for part in parts],
    }


def licenses(version, parts):
    """A table of the parts, then each text once."""
    lines = [f"Packetboat {version} is under the Apache License 2.0. It contains:", ""]
    lines += [f"{it.name:26} {it.version:22} {it.license}  {it.remark}".rstrip() for it in parts]
    users = defaultdict(list, {Path("LICENSE").read_text().strip(): ["Packetboat"]})
    for part in parts:
        for file in part.notices:
            users[file.read_text(errors="replace").strip()].append(part.name)
    for text, names in users.items():
        lines += ["", "=" * 80, ", ".join(dict.fromkeys(names)), "=" * 80, "", text]
    return "\n".join(lines) + "\n"


def main(debian, prefix):
    packages = linked_packages()
    version = next(package["version"] for package in packages if package["name"] == "packetboat")
    # Our own crates have no source.
    parts = [crate(package) for package in packages if package["source"]]
    parts += [*c_libraries(packages), *system_parts(Path(debian))]
    Path(f"{prefix}-dependencies.cdx.json").write_text(json.dumps(bill(version, parts), indent=2) + "\n")
    Path(f"{prefix}-licenses.txt").write_text(licenses(version, parts))
    print(f"{len(parts)} dependencies")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
