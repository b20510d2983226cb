// A phone of SIP.js's in a page, with the orders and words of jssip.js. The library leaves it to the
// page to connect and register again: this one does both.
"use strict";

const phones = {};

function start(user, password, [member], scheme, seconds) {
  const say = (what) => console.log(`${user}: ${what}`);
  const saying = (what) => ({ requestDelegate: { onAccept: () => say(what) } });
  const phone = (phones[user] = {});
  const agent = new SIP.UserAgent({
    uri: SIP.UserAgent.makeURI(`sip:${user}@example.com`),
    authorizationPassword: password,
    transportOptions: { server: `${scheme}://${member}` },
    sessionDescriptionHandlerFactoryOptions: { peerConnectionConfiguration: { iceServers: [] } },
    reconnectionAttempts: 10,
    reconnectionDelay: 1,
  });
  const newRegisterer = () => new SIP.Registerer(agent, { expires: seconds });
  let registerer = newRegisterer();
  // A registerer refuses to send for 32 s if its last REGISTER was lost with the connection, and a
  // node closes a new connection after 10 s without a message. A new registerer sends at once.
  const register = () =>
    registerer.register(saying("registered")).catch(() => {
      registerer = newRegisterer();
      return registerer.register(saying("registered"));
    });
  agent.delegate = { onConnect: register };
  phone.call = (uri) => {
    const session = new SIP.Inviter(agent, SIP.UserAgent.makeURI(uri));
    const change = (hold) => session.invite({ ...saying("changed"), sessionDescriptionHandlerOptions: { hold } });
    phone.hold = () => change(true);
    phone.resume = () => change(false);
    phone.hangUp = () => session.bye();
    session.stateChange.addListener((state) => say({ Established: "confirmed", Terminated: "ended" }[state] ?? state));
    session.invite();
  };
  agent.start();
}

new EventSource(new URLSearchParams(location.search).get("orders")).onmessage = ({ data }) => {
  new Function("start", "phones", data)(start, phones);
};
