"""Restarts, failing stores, wrong clocks, old backups and partitions (docs/persistence.md)."""

import asyncio
import fcntl
import json
import os
import signal
import subprocess
from pathlib import Path

import dark
import joins
from agent import Agent, beside
from crowds import each
from hosts import HERE, certificate, run, secret, spawn, until, written

DISK = 'disk = "NODE.store"\nack = "disk"'
PEER = f'[[peer]]\nname = "all"\nsources = ["{HERE}"]'


class Cluster(dark.Night):
    """B2BUA nodes between a caller and a callee."""

    async def calls(self, count):
        return await each(self.call, range(count))

    async def restart(self):
        await self.dawn(self.site.nodes)

    async def check(self, calls):
        """Each call passes an INFO on exactly once, and neither end has received a BYE."""
        assert all(await each(self.goes_on, calls))
        assert not any(end.count("BYE") for call in calls for end in call)


def http_status(node, path):
    """Returns 0 if there is no response."""
    return int(node.admin_get(path, "--max-time 30 -o /dev/null -w '%{http_code}' || true"))


def output(node, *words):
    """The stdout and stderr of a command, whatever its exit status."""
    command = [*node.on_host, node.site.binary, *words]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return result.stdout if "--json" in words else result.stdout + result.stderr


def status(node):
    return json.loads(output(node, "status", "--json") or '{"verdict": null}')


def stored(site, path, kind):
    report = json.loads(run(f"{site.binary} store inspect {path} --json"))
    return sum(record["kind"] == kind for record in report["records"])


async def stop(site, members):
    """SIGTERM to every node keeps the calls. Only `leave --hang-up` ends them."""
    cluster = await Cluster(site).begin(members, 'disk = "NODE.store"')
    calls = await cluster.calls(12)
    await each(lambda node: node.leave(), site.nodes)
    assert sum(stored(site, f"{node.name}.store", "call") for node in site.nodes) >= len(calls)
    await cluster.restart()
    await cluster.check(calls)
    assert stored(site, "n1.store/records.previous.1", "call") or members > 1
    if members == 1:
        node = site.nodes[0]
        assert "in use by a running node" in output(node, "preflight", "--config", "n1.toml")
        node.lives = False
        assert "its store keeps 12 calls" in output(node, "leave")
        node.process.wait()
        run(f"{site.binary} pki init --dir other --cluster other")
        run(f"{site.binary} pki issue --dir other --name n1")
        settings = Path("n1.toml").read_text().replace('pki = "pki"', 'pki = "other"')
        Path("other.toml").write_text(settings)
        assert "written by another cluster" in output(node, "preflight", "--config", "other.toml")
    else:
        await each(lambda node: node.leave(), site.nodes)
    await cluster.restart()
    for node in site.nodes:
        node.lives = False
    assert all(await each(lambda node: node.command("leave", "--hang-up"), site.nodes))
    await each(lambda end: end.hears("BYE"), [end for call in calls for end in call])


async def stale_store(site):
    """One store is an old backup, and the power fails again during the recovery."""
    cluster = await Cluster(site).begin(3, DISK)
    ended, live = await cluster.calls(12), await cluster.calls(12)
    run("cp -a n1.store backup")
    await each(lambda call: call[0].does("BYE"), ended)
    await each(lambda call: call[1].hears("BYE"), ended)
    names = {end.name for call in ended for end in call}
    for agent in cluster.near, cluster.far:
        agent.objection = lambda request: (481,) if request["Call-ID"] in names else None
    live += await cluster.calls(12)
    phone = await Agent("alice", doors=cluster.near.doors).listen((HERE, 5101))
    await phone.binding().does("REGISTER")

    def tombstones():
        return sum(stored(site, f"{node.name}.store", "ended call") for node in site.nodes)

    await until("the tombstones are purged", lambda: not tombstones(), 120, every=1)
    cluster.cut()
    run("rm -r n1.store; mv backup n1.store")
    for node in site.nodes:
        node.start()
    await until("n1 has loaded its store", lambda: "records were loaded" in written("n1"))
    cluster.cut()
    await cluster.restart()
    await cluster.check(live)

    def has_recovered():
        return written("n1").split("records were loaded")[-1].count("has recovered") == 2

    await until("both shards of n1 have recovered", has_recovered)
    assert {(await caller.ask("INFO")).status for caller, _ in ended} == {481}
    assert len(await site.nodes[0].rows("calls")) == len(live)
    await cluster.near.call("sip:alice@example.com")


async def survivor(site):
    """One node keeps its power. Most calls have no copy on it."""
    cluster = await Cluster(site).begin(4, DISK)
    calls = await cluster.calls(30)
    others = site.nodes[1:]
    for node in others:
        node.freeze()
    for node in others:
        node.kill()
    await cluster.dawn(others)
    await cluster.check(calls)
    await until("recovery has ended", lambda: "recovery" not in str(status(site.nodes[0])))


async def wrong_clock(site):
    """One node starts with its clock 13 hours ahead, which is beyond a call's longest duration."""
    cluster = await Cluster(site).begin(3, DISK)
    calls = await cluster.calls(20)
    cluster.cut()
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    site.under = ["env", f"LD_PRELOAD={library}", "FAKETIME=+13h", "FAKETIME_DONT_FAKE_MONOTONIC=1"]
    site.nodes[0].start()
    site.under = []
    await cluster.dawn(site.nodes[1:])
    await cluster.check(calls)
    assert "clock differs" in written("n1")


async def full_disk(site):
    """The status reports a full disk, and the store is complete again once there is space."""
    run("mkdir n1.store; mount -t tmpfs -o size=1m,mode=700 tmpfs n1.store")
    cluster = await Cluster(site).begin(1, DISK)
    node = site.nodes[0]
    calls = await cluster.calls(5)
    run("cat /dev/zero > n1.store/other || true")
    calls += await cluster.calls(20)
    await until("the status is critical", lambda: status(node)["verdict"] == "critical")
    assert "No space left" in str(status(node)["advice"])
    assert node.metric("store_failing") == 1
    assert "its store is failing" in output(node, "safe-to-stop")
    assert "0 MiB free" in output(node, "preflight", "--config", "n1.toml")
    run("rm n1.store/other")
    await until("the store is complete", lambda: not node.metric("store_failing"))
    assert "its store keeps 25 calls" in output(node, "safe-to-stop")
    cluster.cut()
    await cluster.restart()
    await cluster.check(calls)


async def health(site):
    """A node that waits for another member is healthy, and not ready."""
    cluster = await Cluster(site).begin(2, DISK, wait_s=600)
    calls = await cluster.calls(4)
    cluster.cut()
    first, second = site.nodes
    first.start()
    await until("/healthz responds", lambda: http_status(first, "/healthz") == 200)
    await until("it waits", lambda: "waits for members" in written("n1"))
    assert (http_status(first, "/healthz"), http_status(first, "/readyz")) == (200, 503)
    await cluster.dawn([second])
    await until("it is ready", lambda: http_status(first, "/readyz") == 200)
    await cluster.check(calls)


async def redis_server(name, *options):
    starts = Path(f"{name}.log").exists() and written(name).count("Ready to accept")
    common = ["--bind", HERE, "--save", "", "--dbfilename", f"{name}.rdb"]
    server = spawn(name, "redis-server", *common, *options)
    await until(f"{name} runs", lambda: written(name).count("Ready to accept") > starts)
    return server


async def late_redis(site):
    """Redis starts after the nodes have stopped waiting. Its password needs percent-escapes."""
    options = "--requirepass", "p@ss/w:rd", "--appendonly", "yes", "--appendfsync", "always"
    server = await redis_server("redis", *options)
    store = f'redis = "redis://:p%40ss%2Fw%3Ard@{HERE}"\nack = "disk"'
    cluster = await Cluster(site).begin(2, store, wait_s=2)
    calls = await cluster.calls(10)
    cluster.cut()
    server.terminate()
    server.wait()
    await cluster.restart()
    assert status(site.nodes[0])["verdict"] == "critical"
    assert (await calls[0][0].ask("INFO")).status == 503
    calls += await cluster.calls(5)
    await redis_server("redis", *options)
    await until("both have read it", lambda: not site.metric("store_failing"))
    await cluster.check(calls)


async def restricted_redis(site):
    """The user has only the commands that 3bb3eee sent, and a password with a literal `%41`."""
    commands = "+hscan", "+hset", "+hdel", "+hexists", "+expire", "+del", "+select"
    user = "--user", "u", "on", ">a%41b", "~callring:*", *commands
    await redis_server("redis", "--protected-mode", "no", *user)
    cluster = await Cluster(site).begin(1, f'redis = "redis://u:a%41b@{HERE}/3"\nack = "disk"')
    node = site.nodes[0]
    calls = await cluster.calls(3)
    assert "may not run DUMP and RESTORE" in written(node.name)
    run(f"redis-cli -h {HERE} flushall")
    await until("it has noticed", lambda: "lost earlier writes" in written(node.name))
    count = f"redis-cli -h {HERE} -n 3 hlen callring:site:{node.name}"
    await until("it has written them again", lambda: int(run(count)) > 5)
    await until("the store works", lambda: not site.metric("store_failing"))
    cluster.cut()
    await cluster.restart()
    await cluster.check(calls)


async def hung_redis(site):
    """With `ack = "disk"`, requests stop waiting for a Redis that does not respond."""
    server = await redis_server("redis", "--protected-mode", "no")
    cluster = await Cluster(site).begin(1, f'redis = "redis://{HERE}"\nack = "disk"')
    calls = await cluster.calls(2)
    server.send_signal(signal.SIGSTOP)
    # A request that waited for the store would wait for one failed attempt.
    for _ in range(30):
        calls.append(await cluster.call())
    assert site.metric("store_failures_total") < 15
    await until("the status is critical", lambda: status(site.nodes[0])["verdict"] == "critical")
    server.send_signal(signal.SIGCONT)
    await until("the store is complete", lambda: not site.metric("store_failing"))
    cluster.cut()
    await cluster.restart()
    await cluster.check(calls)
    run(f"redis-cli -h {HERE} config set maxmemory 1")
    assert "OOM" in output(site.nodes[0], "preflight", "--config", "n1.toml").upper()


async def hung_stop(site):
    """A node that stops while a call waits for its store warns of the lost change."""
    server = await redis_server("redis", "--protected-mode", "no")
    cluster = await Cluster(site).begin(1, f'redis = "redis://{HERE}"\nack = "disk"')
    near, far = await cluster.call()
    await cluster.check([(near, far)])
    server.send_signal(signal.SIGSTOP)
    received = site.metric("udp_datagrams_total")
    beside(near.ask("INFO"))
    await asyncio.sleep(0)
    await until("the INFO arrives", lambda: site.metric("udp_datagrams_total") > received)
    await site.nodes[0].leave()
    assert "latest changes could not be stored" in written("n1")


async def hung_redis_cluster(site):
    """No call is taken over from a node that waits for its first write to an unreachable Redis."""
    await redis_server("redis", "--protected-mode", "no")
    store = f'redis = "redis://{HERE}"\nack = "disk"\nsilence_ms = 600'
    cluster = await Cluster(site).begin(3, store)
    calls = await cluster.calls(24)
    run("""ip netns exec n1 nft 'add table ip cut
        add chain ip cut in { type filter hook input priority 0; }
        add rule ip cut in tcp sport 6379 drop'""")
    await cluster.check(calls)
    await until("the store fails", lambda: site.nodes[0].metric("store_failing"))
    assert site.metric("takeovers_total") == 0


async def sentinel(site):
    """TLS, a password file and Sentinel. The master dies, and its replica is promoted."""
    run(f"""openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
        -subj /CN=redis -addext subjectAltName=IP:{HERE} \
        -addext basicConstraints=critical,CA:FALSE -keyout redis.key -out redis.pem""")
    secret("redis.password", "sesame\r\n")
    here = Path.cwd()
    tls = f"""--port 0 --tls-cert-file {here}/redis.pem --tls-key-file {here}/redis.key
        --tls-ca-cert-file {here}/redis.pem --tls-auth-clients no --tls-replication yes""".split()
    options = *tls, "--requirepass", "sesame", "--masterauth", "sesame"
    options += "--repl-diskless-sync-delay", "0"
    master = await redis_server("master", "--tls-port", "6379", *options)
    await redis_server("replica", "--tls-port", "6380", "--replicaof", HERE, "6379", *options)
    await until("the replica is in sync", lambda: "Finished with success" in written("replica"))
    Path("sentinel.conf").write_text(f"""sentinel monitor calls {HERE} 6379 1
        sentinel auth-pass calls sesame
        sentinel down-after-milliseconds calls 3000
        sentinel failover-timeout calls 10000
        protected-mode no
    """)
    spawn("sentinel", "redis-server", "sentinel.conf", "--sentinel", "--tls-port", "26379", *tls)
    await until("Sentinel knows the replica", lambda: "+slave" in written("sentinel"))
    store = f"""redis = "rediss://calls"
        redis_sentinels = ["rediss://{HERE}:26380", "rediss://{HERE}"]
        redis_password_file = "redis.password"
        redis_ca = "redis.pem"
        ack = "disk"
    """
    cluster = await Cluster(site).begin(1, store)
    node = site.nodes[0]
    calls = await cluster.calls(5)
    master.kill()
    await until("the node has noticed", lambda: node.metric("store_failures_total"))
    calls += await cluster.calls(5)
    await until("the store is complete", lambda: not node.metric("store_failing"), 120)
    cluster.cut()
    await cluster.restart()
    await cluster.check(calls)
    assert f"Redis at {HERE}:6380 responds" in output(node, "preflight", "--config", "n1.toml")

    user = "ACL SETUSER callring on >sesame ~* +@all"
    for rules, expected in ("", "responds"), ("-expire", "no permissions"):
        run(f"echo '{user} {rules}' | redis-cli --tls --insecure -h {HERE} -p 6380 -a sesame")
        settings = Path("n1.toml").read_text().replace("rediss://calls", "rediss://callring@calls")
        Path("user.toml").write_text(settings)
        assert expected in output(node, "preflight", "--config", "user.toml")

    certificate("other", "example.com")
    Path("wrong.toml").write_text(Path("n1.toml").read_text().replace("redis.pem", "other.pem"))
    assert "invalid peer certificate" in output(node, "preflight", "--config", "wrong.toml")
    for old, new, hint in [
        ("redis.pem", "redis.key", "a certificate in PEM is expected"),
        ("rediss://", "redis://", "must begin with rediss://"),
        ("redis_password_file", "#", "give the password"),
    ]:
        settings = Path("n1.toml").read_text().replace(old, new)
        if "rediss://" not in settings:
            settings = settings.replace("redis_ca", "#")
        Path("wrong.toml").write_text(settings)
        assert hint in output(node, "preflight", "--config", "wrong.toml")
    Path("redis.pem").write_bytes(b"\xef\xbb\xbf" + Path("redis.pem").read_bytes())
    assert "6380 responds" in output(node, "preflight", "--config", "n1.toml")
    secret("redis.password", "")
    assert "password is missing" in output(node, "preflight", "--config", "n1.toml")


async def issuer_backup(site):
    """The issuer is restored from a backup that is older than a key rotation."""
    await joins.three(site)
    issuer = site.nodes[0]
    run("cp -a pki backup")
    rotation = spawn("rotate", site.binary, "pki", "rotate", "cluster")
    await until("the rotation ends", lambda: rotation.poll() is not None, 180)
    keys = Path("n2/cluster.key").read_text()
    assert keys != Path("backup/cluster.key").read_text()
    traffic = await joins.Traffic().begin(site, 0)
    calls = await each(lambda n: traffic.near.call(f"sip:u{n}@example.com"), range(10))
    issuer.kill()
    run("rm -r pki; mv backup pki")
    issuer.start()
    await until("the issuer has the keys", lambda: "was outdated" in written("n1"))
    await site.meet()
    assert {Path(f"{name}/cluster.key").read_text() for name in ("pki", "n2", "n3")} == {keys}
    assert "older generation" in written("n2") + written("n3")
    await each(lambda call: call.does("BYE"), calls)


async def blocked_log(site):
    """Nothing reads the pipe that is the node's stderr."""
    cluster = await Cluster(site).begin(1, DISK)
    node = site.nodes[0]
    await node.leave()
    _reader, writer = os.pipe()
    os.write(writer, bytes(fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4096)))
    command = [*node.on_host, site.binary, "node", "--config", "n1.toml"]
    node.process, node.lives = subprocess.Popen(command, stdout=writer, stderr=writer), True
    await until("it is ready", lambda: http_status(node, "/readyz") == 200)
    await each(lambda call: call[0].does("BYE"), await cluster.calls(20))
    assert http_status(node, "/healthz") == 200
    await node.leave()


async def two_of_three(site, silently):
    """The last node sends its address to the endpoints once the others are known to be dead."""
    site.tables = f'[replication]\ncopies = 3\nack = "all"\n{PEER}'
    *lost, last = await site.cluster(["alice"], virtual=False)
    cluster = Cluster(site)
    cluster.near = await Agent("near", doors=lambda: [lost[0].address]).listen((HERE, 5100))
    cluster.far = await Agent("far").listen(dark.FAR)
    calls = await cluster.calls(10)
    for node in lost:
        node.freeze()
    for node in lost:
        node.away() if silently else node.kill()
    if silently:

        async def are_down():
            return sum(row["state"] == "down" for row in await last.rows("members") or []) == 2

        await until("both are down", are_down)
        assert "callring members forget" in str(status(last)["advice"])
        assert not await last.command("members", "forget", last.name)
        for node in lost:
            assert await last.command("members", "forget", node.name)
    ends = [end for call in calls for end in call]
    await until("all have the address", lambda: all(f"{last.address}:" in e.target for e in ends))


async def long_partition(site):
    """Calls end on one side of a partition that lasts longer than a tombstone."""
    site.tables = PEER
    first, second = await site.cluster(["alice"], ["member"] * 2, virtual=False)
    cluster = Cluster(site)
    cluster.near = await Agent("near", doors=lambda: [first.address]).listen((HERE, 5100))
    cluster.far = await Agent("far", doors=lambda: [first.address]).listen(dark.FAR)
    ended, live = await cluster.calls(10), await cluster.calls(3)
    run("bridge link set dev n1 isolated on; bridge link set dev n2 isolated on")
    await each(lambda call: call[0].does("BYE"), ended)

    async def lists_only_live_calls(node):
        return len(await node.rows("calls") or []) == len(live)

    await until("the tombstones are purged", lambda: lists_only_live_calls(first), 120, every=1)
    run("bridge link set dev n1 isolated off")
    await site.meet()
    await until("the ended calls are gone", lambda: lists_only_live_calls(second), every=0.5)
    await cluster.check(live)


async def upgrade(site):
    """This build loads the stores of the last release, and that release loads this build's."""
    before, now = site.released(), site.binary
    site.binary = before
    cluster = await Cluster(site).begin(3, DISK)
    phone = await Agent("alice", doors=cluster.near.doors).listen((HERE, 5101))
    await phone.binding().does("REGISTER")
    calls = []
    for binary in now, before:
        calls += await cluster.calls(30)
        cluster.cut()
        site.binary = binary
        await cluster.restart()
        await cluster.check(calls)
        await (await cluster.near.call("sip:alice@example.com")).does("BYE")


SCENES = {
    "outage-stop-one": lambda site: stop(site, 1),
    "outage-stop-all": lambda site: stop(site, 3),
    "outage-stale-store": stale_store,
    "outage-survivor": survivor,
    "outage-wrong-clock": wrong_clock,
    "outage-full-disk": full_disk,
    "outage-health": health,
    "outage-late-redis": late_redis,
    "outage-restricted-redis": restricted_redis,
    "outage-hung-redis": hung_redis,
    "outage-hung-stop": hung_stop,
    "outage-hung-redis-cluster": hung_redis_cluster,
    "outage-sentinel": sentinel,
    "outage-issuer-backup": issuer_backup,
    "outage-blocked-log": blocked_log,
    "outage-closed-ports": lambda site: two_of_three(site, silently=False),
    "outage-forget": lambda site: two_of_three(site, silently=True),
    "outage-long-partition": long_partition,
    "full-outage-upgrade": upgrade,
}
