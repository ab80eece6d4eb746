"""Applies deploy/kubernetes to a real API server with its controllers. `check` runs it.

This cluster has no kubelet. The script takes its part: it runs the image as the pods say, and reports their state.
"""

import json
import os
import shutil
from contextlib import ExitStack

from folder import WORK, Image, Process, get, run, until

os.environ["KUBECONFIG"] = str(WORK / "kubeconfig")
PODS = ["packetboat-0", "packetboat-1"]


def kubectl(*arguments, **options):
    return run("kubectl", "--cache-dir", WORK / "cache", "--namespace", "packetboat", *arguments, **options)


def read(*what):
    return json.loads(kubectl("get", *what, "--output", "json"))


def start_cluster(processes):
    key, tokens, token = WORK / "accounts.key", WORK / "tokens.csv", os.urandom(16).hex()
    run("openssl", "genrsa", "-out", key)
    tokens.write_text(f"{token},admin,admin,system:masters\n")
    processes.enter_context(Process("etcd", ["etcd", f"--data-dir={WORK}/etcd"]))
    processes.enter_context(Process("apiserver", [
        "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", f"--cert-dir={WORK}", f"--token-auth-file={tokens}",
        "--bind-address=127.0.0.1", "--advertise-address=192.0.2.1", "--service-cluster-ip-range=10.96.0.0/24",
        "--authorization-mode=RBAC", "--service-account-issuer=https://localhost",
        f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
    ]))
    kubectl("config", "set-cluster", "it", "--server=https://127.0.0.1:6443", f"--certificate-authority={WORK}/apiserver.crt")
    kubectl("config", "set-credentials", "admin", f"--token={token}")
    kubectl("config", "set-context", "it", "--cluster=it", "--user=admin")
    kubectl("config", "use-context", "it")
    until("the API server", lambda: kubectl("get", "--raw", "/readyz"))
    processes.enter_context(Process("controllers", [
        "kube-controller-manager", f"--kubeconfig={os.environ['KUBECONFIG']}", "--leader-elect=false", "--secure-port=0",
        "--controllers=statefulset,endpointslice",
    ]))


def run_pod(pod):
    """Runs the container with the user, the arguments and the mounts of the pod, and asks its probes."""
    spec, image = pod["spec"], Image("amd64")
    [container] = spec["containers"]
    rights = spec["securityContext"]
    assert image.user == f"{rights['runAsUser']}:{rights['runAsGroup']}"
    volumes = {volume["name"]: volume for volume in spec["volumes"]}
    run("mount", "--bind", image.root, image.root)
    for mount in container["volumeMounts"]:
        volume, folder = volumes[mount["name"]], image.root / mount["mountPath"][1:]
        run("mount", "-t", "tmpfs", "-o", f"mode=2775,gid={rights['fsGroup']}", "volume", folder)
        for source in volume.get("projected", {}).get("sources", []):
            # A token of the API would be a source of another kind.
            assert "configMap" in source or source["secret"]["optional"], source
            files = read("configmap", source["configMap"]["name"])["data"] if "configMap" in source else {}
            for name, text in files.items():
                (folder / name).write_text(text)
                (folder / name).chmod(volume["projected"]["defaultMode"])
    run("mount", "-o", "remount,bind,ro", image.root)

    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    arguments = [argument.replace("$(POD_NAME)", pod["metadata"]["name"]) for argument in container["args"]]
    with image.spawn(*arguments) as agent:
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
            asks = container[probe]["httpGet"]
            until(probe, lambda asks=asks: get(ports[asks["port"]], asks["path"]))
        image.run("emit", "--timeout", "60s", "--to", f"127.0.0.1:{ports['stomp']}", "hello", "42")
        agent.stops_in_order()
    run("umount", "--recursive", image.root)


def report(pod, address, is_ready):
    binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": pod}, "target": {"name": "node"}}
    kubectl("create", "--filename", "-", input=json.dumps(binding))
    conditions = [{"type": "Ready", "status": str(is_ready)}]
    status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}
    kubectl("patch", "pod", pod, "--subresource=status", "--patch", json.dumps({"status": status}))


def reached_through(service):
    """Tells for each pod whether the service leads to it."""
    slices = read("endpointslices", "--selector", f"kubernetes.io/service-name={service}")["items"]
    return {it["targetRef"]["name"]: it["conditions"]["ready"] for part in slices for it in part["endpoints"] or []}


def apply(folder):
    kubectl("apply", "--kustomize", folder, "--validate=strict", "--warnings-as-errors")


with ExitStack() as processes:
    start_cluster(processes)
    print("== the API server takes the manifests, and admits their pods as `restricted`", flush=True)
    manifests = shutil.copytree("deploy/kubernetes", WORK / "manifests")
    apply(manifests)
    pods = [until(name, lambda name=name: read("pod", name)) for name in PODS]
    assert len(read("persistentvolumeclaims")["items"]) == len(PODS)

    print("== the image runs as each pod says, and answers its probes", flush=True)
    for pod in pods:
        version = Image("amd64").about["config"]["Labels"]["org.opencontainers.image.version"]
        assert pod["spec"]["containers"][0]["image"].endswith(f":{version}"), "kustomization.yaml has an old newTag"
        run_pod(pod)

    print("== producers avoid a pod that is not ready, and all others still reach it", flush=True)
    kubectl("create", "--filename", "-", input='{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "node"}}')
    report(PODS[0], "192.0.2.10", is_ready=True)
    report(PODS[1], "192.0.2.11", is_ready=False)
    until("the service for producers", lambda: reached_through("packetboat") == {PODS[0]: True, PODS[1]: False})
    until("the service for the others", lambda: reached_through("packetboat-pods") == dict.fromkeys(PODS, True))

    print("== a changed topology replaces one pod first", flush=True)
    topology = manifests / "topology.yaml"
    topology.write_text(topology.read_text().replace("graphite.example.invalid", "graphite.test"))
    apply(manifests)
    until("the end of the last pod", lambda: "deletionTimestamp" in read("pod", PODS[1])["metadata"])
    assert "deletionTimestamp" not in read("pod", PODS[0])["metadata"]
