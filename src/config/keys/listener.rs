//! The keys of `[[sip.listener]]`.

use callring_proto::base::quota::SourcePinning;
use callring_runtime::config_reader::keys::{Choice, Key, Text, Texts, declare_keys};
use callring_runtime::node::Scope;

use crate::config::keywords;

const SCOPES: [(&str, Scope); 2] = [("node", Scope::Node), ("cluster", Scope::Cluster)];

declare_keys! {
    pub(in crate::config) table "sip.listener";

    /// The transport, IP address and port. The transports and their default ports are `udp` and
    /// `tcp` (5060), `tls` (5061), `ws` (80) and `wss` (443). A WebSocket address may have a path,
    /// as in `wss://10.0.0.1:443/sip`. The machine need not have the address yet: for a virtual IP
    /// (VIP) that another node holds, the node logs a warning and serves the address when it
    /// arrives. `0.0.0.0` and `[::]` listen on all addresses, and a response is sent from the
    /// address that received the request. `self`, as in `udp://self:5060`, stands for the IP
    /// address in `[cluster] listen`, which each node finds by itself. Required.
    const LISTEN: Key<Text> = Key::text("listen", None).example(r#""udp://10.0.0.1:5060""#);

    /// The HOST or HOST:PORT that the node puts in Contact and Via. Required if `listen` is
    /// `0.0.0.0` or `[::]`, unless it serves the address of `[virtual_ip]` and advertises that.
    /// Default: the address in `listen`.
    const ADVERTISE: Key<Text> = Key::text("advertise", None).example(r#""sip.example.com:5060""#);

    /// Whether the advertised address survives the failure of this node. Use "cluster" for a
    /// virtual IP, an anycast address or an SRV name: the Contact then stays the same after a
    /// failover. With "node", the new owner sends its own Contact in an UPDATE or re-INVITE. An
    /// endpoint that sends a request before then needs another path to the cluster, such as an
    /// outbound proxy or a second DNS target. Default: "cluster" for a listener that serves the
    /// address of `[virtual_ip]`, otherwise {default}.
    const SCOPE: Key<Choice<Scope>> = Key::choice("scope", &SCOPES, "node");

    /// The source check for in-dialog requests, which guards against eavesdropped dialog tags. With
    /// "source", a request from a new IP address is accepted only if the previous address no longer
    /// responds. With "none", it is accepted from any address. Default: {default}.
    const PIN: Key<Choice<SourcePinning>> = Key::choice("pin", &keywords::PIN, "source");

    /// The web origins whose scripts may connect to a `ws` or `wss` listener. They have the rights
    /// of the browser's address. Default: all origins may connect, but a page matches a peer only
    /// after a login.
    const ORIGINS: Key<Texts> = Key::texts("origins").example(r#"["https://app.example.com"]"#);

    /// A PEM file of the CAs that sign client certificates, for a `tls` or `wss` listener. The
    /// listener then requests a client certificate, but still accepts clients without one. Default:
    /// none.
    const CLIENTS: Key<Text> =
        Key::text("clients", None).example(r#""/etc/callring/customers-ca.pem""#);

    /// The IP addresses of load balancers whose connections begin with a PROXY protocol version 2
    /// header. It has no effect on a `udp` listener. Default: none.
    const PROXIES: Key<Texts> = Key::texts("proxies").example(r#"["10.0.0.9"]"#);
}
