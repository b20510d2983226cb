"""Runs the Kubernetes manifest and the Compose file, with directories in place of their volumes."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

from hosts import run, spawn, until
from machine import DEPLOY, HAS_USERS, shell
from office import issue_certificate

MANIFEST = f"{DEPLOY}/kubernetes/callring.yaml"
# Stores each secret as a directory, and accepts the manifest.
KUBECTL = """kubectl() {
    [ "$1" = create ] || return 0
    secret=cluster-secrets/$4; mkdir -p "$secret"; shift 4
    while [ $# -gt 0 ]; do
        case $1 in
        --from-file) cp "$2" "$secret/" ;;
        --cert) cp "$2" "$secret/tls.crt" ;;
        --key) cp "$2" "$secret/tls.key" ;;
        *) return 1 ;;
        esac
        shift 2
    done
}"""


def documents(file):
    convert = "import json, sys, yaml; json.dump(list(yaml.safe_load_all(sys.stdin)), sys.stdout)"
    return json.loads(run(f"/usr/bin/python3 -c '{convert}' < {file}"))


def private_keys(directory):
    """Returns the contents of the files below a directory that hold a private key."""
    files = [path for path in Path(directory).rglob("*") if path.is_file()]
    contents = {path.read_bytes() for path in files}
    return {content for content in contents if b"PRIVATE KEY" in content}


def install(site):
    """Makes `callring` a command."""
    run(f"mkdir bin; ln -s {site.binary} bin/callring")
    os.environ["PATH"] = f"{Path('bin').absolute()}:{os.environ['PATH']}"


def below(root, mount_points, text):
    """Moves the paths in `text` that begin with a mount point to the directory `root`."""
    pattern = "|".join(map(re.escape, mount_points))
    return re.sub(rf"(?<![\w/])(?:{pattern})", lambda found: f"{root}{found[0]}", text)


class Pod:
    """A pod's file system, as a kubelet prepares it."""

    def __init__(self, name):
        self.name, self.root = name, Path(name).absolute()
        objects = {one["kind"]: one for one in documents(MANIFEST)}
        self.spec = objects["StatefulSet"]["spec"]["template"]["spec"]
        (self.container,) = self.spec["containers"] + self.spec.get("initContainers", [])

        volumes = {one["name"]: one for one in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            volume = volumes.get(mount["name"], {})
            target = Path(f"{self.root}{mount['mountPath']}")
            target.parent.mkdir(parents=True, exist_ok=True)
            if "secret" in volume:
                part = mount.get("subPathExpr", "").replace("$(CALLRING_NAME)", name)
                source = Path("cluster-secrets", volume["secret"]["secretName"], part)
                (shutil.copytree if source.is_dir() else shutil.copy)(source, target)
            else:
                target.mkdir()
            if "configMap" in volume:
                for file, text in objects["ConfigMap"]["data"].items():
                    (target / file).write_text(self.mounted(text))
        run(f"chmod -R go= {self.root}")

    def mounted(self, text):
        mounts = self.container["volumeMounts"]
        return below(self.root, [mount["mountPath"] for mount in mounts], text)

    def start(self, address):
        fields = {"metadata.name": self.name, "status.hostIP": address}
        environment = {
            one["name"]: self.mounted(
                one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            )
            for one in self.container["env"]
        }
        return spawn("pod", *map(self.mounted, self.container["command"]), **environment)


def follow_instructions(site):
    """Runs the commands at the top of the manifest."""
    install(site)
    issue_certificate()
    steps = re.findall(r"(?m)^#   (.*)$", Path(MANIFEST).read_text())
    subprocess.run(["sh", "-ec", "\n".join([KUBECTL, *steps])], check=True)


async def kubernetes(site):
    """The manifest's instructions, command and configuration start a node on IPv4 and IPv6."""
    run("ip address add 10.9.0.201 dev lo; ip address add fd00::201 dev lo nodad")
    follow_instructions(site)
    pod = Pod("callring-0")
    assert pod.container["resources"]["limits"]["memory"]
    token = Path("admin.tokens").read_text().split()[1]
    await site.dns()
    for address, host in ("10.9.0.201", "10.9.0.201"), ("fd00::201", "[fd00::201]"):
        process = pod.start(address)

        async def members(process=process):
            assert process.poll() is None, "the pod has exited: see pod.log"
            code, output = await shell("callring members --json")
            return code == 0 and json.loads(output)

        listeners = (await until("the pod responds", members))[0]["sip"]
        assert listeners == [f"udp://{host}:5060", f"tls://{host}:5061"], listeners
        scrape = f"curl -sg --noproxy '*' --cacert pki/ca.pem --connect-to '::{host}:'"
        scrape += " https://callring:8060/metrics"
        assert "callring_" not in run(scrape)
        assert "callring_verdict" in run(f"{scrape} --oauth2-bearer {token}")
        run("callring leave")
        await until("the pod has stopped", lambda process=process: process.poll() is not None)
    assert Path(pod.mounted("/var/lib/callring/records")).exists()


async def kubernetes_keys(site):
    """A pod has the key of its own node and that of SIP, and does not run as `nobody`."""
    follow_instructions(site)
    for name in "callring-0", "callring-1", "callring-2":
        pod = Pod(name)
        own = {Path(file).read_bytes() for file in (f"pki/{name}.key", "privkey.pem")}
        assert private_keys(pod.root) == own, name
        assert pod.spec["securityContext"]["runAsUser"] not in (0, 65534)


async def compose_keys(site):
    """Each node of the Compose file gets its own key and no other, and they form a cluster."""
    install(site)
    (file,) = documents(f"{DEPLOY}/compose.yaml")
    services = file["services"]

    def mount(service):
        """Returns a function that translates the service's paths."""
        root, mount_points = Path(service).absolute(), []
        for entry in services[service]["volumes"]:
            volume, mount_point = entry.split(":")[:2]
            source, target = Path("volumes", volume).absolute(), Path(f"{root}{mount_point}")
            source.mkdir(parents=True, exist_ok=True)
            target.mkdir(parents=True)
            run(f"mount --bind {source} {target}")
            mount_points.append("/" + mount_point.split("/")[1])
        return lambda text: below(root, mount_points, text)

    script = mount("pki")(services["pki"]["command"][0].replace("$$", "$"))
    user = re.search(r"(?m)^USER (\d+)", Path(f"{DEPLOY}/Dockerfile").read_text())[1]
    assert f"chown -R {user}:" in script and user != "65534"
    if not HAS_USERS:
        script = "chown() { :; }\n" + script
    for _ in "first start", "later start":
        subprocess.run([*services["pki"]["entrypoint"], script], check=True)

    for name in "n1", "n2", "n3":
        mounted = mount(name)
        assert private_keys(name) == {Path(f"volumes/pki/{name}.key").read_bytes()}, name
        environment = {key: mounted(value) for key, value in services[name]["environment"].items()}
        spawn(name, "callring", "node", **environment)

    async def have_met():
        admin = "--admin http://127.0.0.1:8071"
        code, output = await shell(f"callring members --json {admin} 2>/dev/null")
        return code == 0 and [one["state"] for one in json.loads(output)] == ["alive"] * 3

    await until("the nodes have met", have_met)


SCENES = {
    "deploy-kubernetes": kubernetes,
    "deploy-kubernetes-keys": kubernetes_keys,
    "deploy-compose-keys": compose_keys,
}
