//! The examples that `--help` prints below each command's flags. A test parses each of them.

pub(super) const ROOT: &str = "\
Run `callring COMMAND --help` for the flags and examples of a command. Commands that query the
cluster use the node on this machine; select another with --admin URL or CALLRING_ADMIN.";

pub(super) const NODE: &str = "\
Examples:
  callring node                                    # standalone, on loopback
  callring node --config /etc/callring/callring.toml
  callring node --name sip-1 --sip udp://10.0.0.1:5060 --pki /etc/callring/pki --seed 10.0.0.2:7060

Flags override environment variables (CALLRING_NAME, CALLRING_SIP, ...), which override the file.
Without --pki and --seed the node is standalone.";

pub(super) const DEV: &str = "\
Examples:
  callring dev --nodes 3                           # a built-in menu, and a failover
  callring dev http://127.0.0.1:9000/              # a webhook application
  callring dev ws://127.0.0.1:8765/ws              # a voice agent
  callring dev http://127.0.0.1:9000/ --sip 192.168.1.20:5060 --set patience_s=600";

pub(super) const PKI_INIT: &str = "\
Example:
  callring pki init --dir pki --cluster lab";

pub(super) const PKI_ISSUE: &str = "\
Examples:
  callring pki issue --dir pki --name sip-1
  callring pki issue --dir pki --name sip-2 --san sip-2.example.com --san 10.0.0.2";

pub(super) const PKI_REVOKE: &str = "\
Example:
  callring pki revoke sip-3 --dir pki              # then `pki issue`, if sip-3 is to rejoin";

pub(super) const PKI_ROTATE: &str = "\
Examples:
  callring pki rotate locator                      # on the running node that has the CA
  callring pki rotate ca cluster --dir /etc/callring/pki";

pub(super) const CLUSTER_CREATE: &str = "\
Examples:
  callring cluster create                          # with the seeds in /etc/callring/callring.toml
  callring cluster create 10.0.0.1 10.0.0.2 10.0.0.3 --virtual-ip 10.0.0.10

Run it as root, with the package installed. It creates the keys, runs the preflight checks, starts
the services, and prints a token for `callring cluster join`. After a failure, run it again.";

pub(super) const CLUSTER_JOIN: &str = "\
Examples:
  callring cluster join                            # prompts for the token
  callring cluster join --overwrite                # also fetches the files again

Run it as root, with the package installed. It reads the token from CALLRING_TOKEN or stdin. It
fetches the keys, the configuration and the files in /etc/callring that the configuration names,
runs the preflight checks, and starts the services. After a failure, run it again.";

pub(super) const CLUSTER_TOKEN: &str = "\
Example:
  callring cluster token --uses 2                  # on the host that created the cluster";

pub(super) const INIT: &str = "\
Example:
  callring init --cluster lab --name sip-1";

pub(super) const TOKEN: &str = "\
Examples:
  callring token                                   # for one node, valid for an hour
  callring token --uses 0 --minutes 43200          # for any number of nodes, valid for 30 days
  callring token list
  callring token revoke 5f0c21aa";

pub(super) const TRACE: &str = "\
Examples:
  callring trace --from 4930123456 --follow        # needs no configuration
  callring trace --to support --pcap support.pcap  # a past call that [trace] selected";

pub(super) const CAPTURE: &str = "\
Examples:
  callring capture bug.json                        # reproduce the fault, then press Ctrl-C
  callring capture bug.json --number 4930123456 --seconds 600";

pub(super) const WHY: &str = "\
Examples:
  callring why --from 4930123456                   # why did this call drop?
  callring why --at 14:03 --number 030-123456      # times are in UTC
  callring why --since 2h --mos-below 3.5          # recent calls with bad audio";

pub(super) const FLOWS: &str = "\
Examples:
  callring flows
  callring flows --of 192.0.2.9                    # connections of one address
  callring flows --json | jq -r '.[] | select(.ours).remote'";

pub(super) const REGISTRATIONS: &str = "\
Examples:
  callring registrations
  callring registrations alice                     # the contacts of one user
  callring registrations --subscriptions           # the lamps of the phones of a PBX
  callring registrations --json | jq -r '.[] | select(.contacts | any(.reachable | not)).aor'

For callring's own registrations with trunks, see `callring duties`.";

pub(super) const DUTIES: &str = "\
Examples:
  callring duties                                  # is the trunk registered, and by which member?
  callring duties --json | jq -r '.[] | select(.state != \"done\")'

Each row is a cluster-wide task that one member runs: register:PEER (a trunk registration),
options:PEER (OPTIONS pings) or task:NAME (a periodic task). A trunk is registered while its
register:PEER row shows a time under EXPIRES.";

pub(super) const CONFERENCES: &str = "\
Examples:
  callring conferences
  callring conferences sales --watch
  callring conferences sales mute 5f0c2a9e41d7b3688e1f04c6a2b97d35
  callring conferences sales end";

pub(super) const MEDIA: &str = "\
Examples:
  callring media
  callring media drain 10.0.0.5:2223 --watch
  callring media undrain 10.0.0.5:2223";

pub(super) const SOURCES: &str = "\
Examples:
  callring sources --watch
  callring sources ban 192.0.2.0/24 --seconds 86400
  callring sources unban 192.0.2.9";

pub(super) const UNREGISTER: &str = "\
Examples:
  callring unregister alice@example.com
  callring unregister alice@example.com --contact 'sip:alice@192.0.2.9:5060'";

pub(super) const RELOAD: &str = "\
Examples:
  callring reload                                  # after routes or certificates have changed
  callring reload --all                            # the same on every member
  callring reload --json | jq '.certificates[].expires_in_s'

SIGHUP does the same. Certificates, users, secrets and tokens are also reloaded automatically
when their files change; the configuration file is not.";

pub(super) const STATUS: &str = "\
Examples:
  callring status
  callring status --watch                          # refreshed every two seconds
  callring status --json | jq -r .verdict";

pub(super) const MEMBERS: &str = "\
Examples:
  callring members
  callring members --watch 0.5
  callring members forget sip-3                    # its machine is permanently off
  callring members --json | jq -r '.[] | select(.state != \"alive\").name'";

pub(super) const PEERS: &str = "\
Examples:
  callring peers
  callring peers servers
  callring peers drain 10.0.0.10 --move
  callring peers register carrier
  callring peers --json | jq -r '.[] | select(.state == \"down\").name'

STATE comes from OPTIONS pings. `callring duties` has the details of a REGISTRATION.";

pub(super) const RING: &str = "\
Examples:
  callring ring
  callring ring --key 9f3c0a1b2c3d4e5f0011223344556677";

pub(super) const ROUTE_TEST: &str = "\
Examples:
  callring route test 0301234 --user alice
  callring route test sip:+49305550@192.0.2.1 --peer carrier --from +49401234
  callring route test 0301234 --user alice --header 'Privacy: id' --config callring.toml

The exit code is 1 if the dial plan rejects the call. No call is made, no webhook is queried, and
users, registrations and the state of peers are not looked up.";

pub(super) const USERS_ADD: &str = "\
Examples:
  callring users add alice --config /etc/callring/callring.toml
  callring users add bob@example.com --file users --password-file bob.password
  callring users add carol --file users --algorithm sha-256 --algorithm md5

A node reads the changed file within 30 seconds, or at once on `callring reload`. Every member
needs the same file.";

pub(super) const USERS_PASSWD: &str = "\
Examples:
  callring users passwd alice --config /etc/callring/callring.toml
  cat alice.password | callring users passwd alice --file users";

pub(super) const USERS_REMOVE: &str = "\
Examples:
  callring users remove alice --config /etc/callring/callring.toml

`callring unregister` removes the bindings of the user's phones.";

pub(super) const USERS_LIST: &str = "\
Examples:
  callring users list --config /etc/callring/callring.toml
  callring users list --file users --json";

pub(super) const RESOLVE: &str = "\
Examples:
  callring resolve sip:example.com
  callring resolve 'sip:trunk.example.com;transport=tls'
  callring resolve sip:example.com --transports udp --dns 10.0.0.2

No running node is needed. Servers of equal priority are ordered at random, by SRV weight.";

pub(super) const CALLS: &str = "\
Examples:
  callring calls
  callring calls --from 4930123 --state confirmed
  callring calls --call-id 3-8907@192.0.2.7        # as sngrep shows it
  callring calls --owner sip-1 --limit 10 --watch";

pub(super) const CALL: &str = "\
Example:
  callring call 9f3c0a1b2c3d4e5f0011223344556677   # a KEY from `callring calls`";

pub(super) const HANGUP: &str = "\
Examples:
  callring hangup 9f3c0a1b2c3d4e5f0011223344556677
  callring hangup --peer carrier                   # asks for confirmation
  callring hangup --owner sip-1 --yes";

pub(super) const SIGNAL: &str = "\
Example:
  callring signal 9f3c0a1b2c3d4e5f0011223344556677 '{\"messages\":{\"new\":2,\"old\":8}}'";

pub(super) const DRAIN: &str = "\
Examples:
  callring drain                                   # the node on this machine
  callring drain --timeout 600 --admin http://127.0.0.1:8060";

pub(super) const UNDRAIN: &str = "\
Example:
  callring undrain";

pub(super) const LEAVE: &str = "\
Examples:
  callring leave                                   # the same as SIGTERM
  callring leave --hang-up                         # the last node, which will not start again";

pub(super) const STORE_INSPECT: &str = "\
Examples:
  callring store inspect /var/lib/callring
  callring store inspect /var/lib/callring/records.previous.1 --records";

pub(super) const SAFE_TO_STOP: &str = "\
Examples:
  callring safe-to-stop
  callring safe-to-stop && systemctl restart callring

The exit code is 0 if it is safe to stop the node, and 1 if not.";

pub(super) const TOP: &str = "\
Examples:
  callring top                                     # press Ctrl-C to stop
  callring top --every 5
  callring top --count 2 --json                    # rates appear from the second update";

pub(super) const COMPLETIONS: &str = "\
Examples:
  callring completions bash > /etc/bash_completion.d/callring
  callring completions zsh > /usr/local/share/zsh/site-functions/_callring
  callring completions fish > ~/.config/fish/completions/callring.fish";

pub(super) const CONFIG_CHECK: &str = "\
Examples:
  callring config check /etc/callring/callring.toml
  callring config example | callring config check --syntax-only -";

pub(super) const CONFIG_EXAMPLE: &str = "\
Example:
  callring config example > callring.toml";

pub(super) const DEMO: &str = "\
Examples:
  callring demo
  callring demo --nodes 7 --calls 1000
  callring demo --phones                           # failover of registrations
  callring demo --app                              # an IVR call that survives three failures
  callring demo --balancer                         # the failover scenario of JAIN SIP HA
  callring demo --pause                            # inspect the cluster before and after the kill";

pub(super) const REHEARSE: &str = "\
Examples:
  callring rehearse                                # starts a test cluster; needs rtpengine
  callring rehearse --calls 10 --max-gap 2000
  callring rehearse --live sip:menu@192.0.2.10 --key 9 --kill-engine ./kill-engine.sh --yes";

pub(super) const TEST_CALL: &str = "\
Examples:
  callring test-call sip:dev@127.0.0.1 --digits 2:1 --play 4:question.wav --record call.wav
  callring test-call sip:menu@example.com --user alice --password-file alice.txt --duration 30
  callring test-call sip:menu@example.com --proxy 'sip:10.0.0.1;transport=tcp' --expect-hangup

Times count from the answer. The exit code is 1 if the call fails, ends early or has no audio.";

pub(super) const VIP: &str = "\
Examples:
  callring vip --config /etc/callring/callring.toml

Run it as root beside each node, with the node's configuration, which needs [virtual_ip].
The package has the unit callring-vip for that.";

pub(super) const PREFLIGHT: &str = "\
Examples:
  callring preflight --config /etc/callring/callring.toml
  callring preflight --config callring.toml --json

Accepts the flags of `callring node`. The exit code is 1 if a check fails.";

pub(super) const CONFIG_SHOW: &str = "\
Examples:
  callring config show                             # the node running on this machine
  callring config show --config /etc/callring/callring.toml
  callring config show --config callring.toml --json

Accepts the flags of `callring node`. If a flag, variable or file gives any setting, it shows what
a node would start with. Otherwise it queries the running node.";

pub(super) const MAN: &str = "\
Examples:
  callring man /usr/local/share/man/man1";
