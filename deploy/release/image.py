#!/usr/bin/env python3
"""Packs a static binary into a container image, without a container engine.

    deploy/release/image.py VERSION ARCHITECTURE BINARY CERTIFICATES LICENSES ARCHIVE

The archive is an OCI image layout. It also has the `manifest.json` that `docker load` needs before Docker 25.
The same input and the same SOURCE_DATE_EPOCH give the same bytes.
"""

import gzip
import hashlib
import io
import json
import os
import sys
import tarfile
import time
from pathlib import Path

# Kubernetes can tell only from a number that a user is not root. Other images without root have this one, too.
USER = 65532
VOLUME = "/var/lib/packetboat"
OCI = "application/vnd.oci.image."
TIME = int(os.environ.get("SOURCE_DATE_EPOCH", time.time()))


def archive(files):
    """A tar archive of the files and their folders. `None` is the content of an empty folder."""
    folders = {str(folder): None for name in files for folder in Path(name).parents[:-1]}
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for name, content in sorted((folders | files).items()):
            entry = tarfile.TarInfo(name)
            entry.mtime = TIME
            entry.mode = 0o755 if content is None or name.startswith("usr/bin/") else 0o644
            if content is None:
                entry.type = tarfile.DIRTYPE
            else:
                entry.size = len(content)
            if f"/{name}" == VOLUME:
                # A new volume gets this owner and mode. OpenShift runs containers with any user in the group 0.
                entry.uid, entry.mode = USER, 0o770
            tar.addfile(entry, io.BytesIO(content or b""))
    return packed.getvalue()


def digest(content):
    return "sha256:" + hashlib.sha256(content).hexdigest()


def path(blob):
    return "blobs/" + digest(blob).replace(":", "/")


def descriptor(kind, blob):
    return {"mediaType": OCI + kind, "digest": digest(blob), "size": len(blob)}


def encoded(value):
    return json.dumps(value, sort_keys=True).encode()


def configuration(version, platform, content):
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(TIME))
    labels = {
        "title": "Packetboat",
        "description": "Store-and-forward agent for metrics",
        "version": version,
        "licenses": "Apache-2.0",
    }
    return platform | {
        "created": created,
        "config": {
            "User": f"{USER}:{USER}",
            "Entrypoint": ["/usr/bin/packetboat"],
            "Cmd": ["--help"],
            "Env": ["PATH=/usr/bin"],
            "WorkingDir": VOLUME,
            "Volumes": {VOLUME: {}},
            "ExposedPorts": {port: {} for port in ["61613/tcp", "2003/tcp", "2003/udp", "9613/tcp"]},
            "Labels": {f"org.opencontainers.image.{key}": value for key, value in labels.items()},
        },
        "rootfs": {"type": "layers", "diff_ids": [digest(content)]},
        "history": [{"created": created, "created_by": "deploy/release/build"}],
    }


def main(version, architecture, binary, certificates, licenses, output):
    content = archive({
        "usr/bin/packetboat": Path(binary).read_bytes(),
        "usr/share/doc/packetboat/licenses.txt": Path(licenses).read_bytes(),
        "etc/ssl/certs/ca-certificates.crt": Path(certificates).read_bytes(),
        "etc/passwd": f"packetboat:x:{USER}:{USER}::{VOLUME}:/nonexistent\n".encode(),
        "etc/group": f"packetboat:x:{USER}:\n".encode(),
        "etc/packetboat": None,
        VOLUME[1:]: None,
    })
    platform = {"os": "linux", "architecture": architecture}
    layer = gzip.compress(content, mtime=0)
    config = encoded(configuration(version, platform, content))
    manifest = encoded({
        "schemaVersion": 2,
        "mediaType": OCI + "manifest.v1+json",
        "config": descriptor("config.v1+json", config),
        "layers": [descriptor("layer.v1.tar+gzip", layer)],
    })
    # With a host in its name, all engines call the image the same, and none looks for it on Docker Hub.
    name = f"localhost/packetboat:{version}"
    names = {"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name}
    image = descriptor("manifest.v1+json", manifest) | {"platform": platform, "annotations": names}
    files = {path(blob): blob for blob in [layer, config, manifest]} | {
        "oci-layout": encoded({"imageLayoutVersion": "1.0.0"}),
        "index.json": encoded({"schemaVersion": 2, "mediaType": OCI + "index.v1+json", "manifests": [image]}),
        "manifest.json": encoded([{"Config": path(config), "RepoTags": [name], "Layers": [path(layer)]}]),
    }
    Path(output).write_bytes(archive(files))


if __name__ == "__main__":
    if len(sys.argv) != 7:
        sys.exit(__doc__)
    main(*sys.argv[1:])
