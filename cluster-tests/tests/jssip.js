// Phones of JsSIP's in a page, for the tests: orders come in as events, scripts of a line each; what
// the phones do goes to the console, and with it to the browser's log.
"use strict";

const options = { mediaConstraints: { audio: true, video: false }, pcConfig: { iceServers: [] } };
const phones = {};

// A phone of this user's that goes to one of these members, to whichever lives.
function start(user, password, members, scheme = "ws", seconds = 60) {
  const say = (what) => console.log(`${user}: ${what}`);
  const phone = (phones[user] = { call: (uri) => agent.call(uri, options) });
  const agent = new JsSIP.UA({
    sockets: members.map((member) => new JsSIP.WebSocketInterface(`${scheme}://${member}`)),
    uri: `sip:${user}@example.com`,
    password,
    register_expires: seconds,
  });
  for (const event of ["registered", "registrationFailed", "disconnected"])
    agent.on(event, () => say(event));
  agent.on("newRTCSession", ({ originator, session }) => {
    phone.answer = () => session.answer(options);
    phone.count = async (more) => {
      const packets = async () =>
        [...(await session.connection.getStats()).values()]
          .filter(({ type }) => type === "inbound-rtp")
          .reduce((sum, one) => sum + one.packetsReceived, 0);
      for (let least = Infinity, now = 0; now < least + more; least = Math.min(least, now)) {
        await new Promise((done) => setTimeout(done, 100));
        now = await packets();
      }
      say("counted");
    };
    phone.hold = () => session.hold({}, () => say("changed"));
    phone.resume = () => session.unhold({}, () => say("changed"));
    phone.hangUp = () => session.terminate();
    for (const event of ["confirmed", "ended", "failed"])
      session.on(event, ({ cause }) => say(`${event} ${cause ?? ""}`));
    say(originator === "remote" ? "rings" : "calls");
  });
  agent.start();
}

new EventSource(new URLSearchParams(location.search).get("orders")).onmessage = ({ data }) => {
  new Function("start", "phones", data)(start, phones);
};
