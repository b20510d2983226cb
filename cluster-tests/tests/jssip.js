// Phones of JsSIP's in a page, for the tests: orders come in as events, scripts of a line each; what
// the phones do goes to the console, and with it to the browser's log.
"use strict";

const options = { mediaConstraints: { audio: true, video: false }, pcConfig: { iceServers: [] } };
const phones = {};

let audio;

// From now on calls have this note in the place of a microphone, and ask for video.
function hum(hz) {
  audio = new AudioContext();
  const note = new OscillatorNode(audio, { frequency: Number(hz) });
  const line = audio.createMediaStreamDestination();
  note.connect(new GainNode(audio, { gain: 0.2 })).connect(line);
  note.start();
  options.mediaStream = line.stream;
  options.rtcOfferConstraints = { offerToReceiveVideo: true };
}

// Says again and again which note is the loudest, and how many packets have come meanwhile.
async function listen(connection, say) {
  if (connection.localDescription.sdp.includes(".local ")) say("hides its address");
  const receiver = connection.getReceivers().find(({ track }) => track.kind === "audio");
  const [ear, speaker] = [audio.createAnalyser(), new Audio()];
  speaker.srcObject = new MediaStream([receiver.track]);
  speaker.play(); // nothing is decoded otherwise
  audio.createMediaStreamSource(speaker.srcObject).connect(ear);
  ear.smoothingTimeConstant = 0;
  const levels = new Float32Array(ear.frequencyBinCount);
  for (let before = 0; connection.signalingState !== "closed"; ) {
    const streams = [...(await connection.getStats()).values()].filter(({ type }) => type === "inbound-rtp");
    const packets = streams.reduce((sum, one) => sum + one.packetsReceived, 0);
    ear.getFloatFrequencyData(levels);
    const loudest = Math.max(...levels);
    const hz = 100 * Math.round((levels.indexOf(loudest) * audio.sampleRate) / ear.fftSize / 100);
    if (loudest > -50 && packets > before) say(`hears ${hz} Hz in ${packets - before} packets`);
    const notes = [400, 500, 600, 700].filter((one) => levels[Math.round((one * ear.fftSize) / audio.sampleRate)] > -50);
    if (notes.length > 1 && packets > before) say(`notes ${notes}.`);
    before = packets;
    await new Promise((done) => setTimeout(done, 100));
  }
  speaker.pause();
}

// A phone of this user's that goes to one of these members, to whichever lives.
function start(user, password, members, scheme = "ws", seconds = 60) {
  const say = (what) => console.log(`${user}: ${what}`);
  const phone = (phones[user] = { hum, call: (uri) => agent.call(uri, options) });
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
    phone.count = async (wanted, more = 25) => {
      const packets = async () =>
        [...(await session.connection.getStats()).values()]
          .filter(({ type, kind }) => type === "inbound-rtp" && kind === wanted)
          .reduce((sum, one) => sum + one.packetsReceived, 0);
      for (let least = Infinity, now = 0; now < least + more; least = Math.min(least, now)) {
        await new Promise((done) => setTimeout(done, 100));
        now = await packets();
      }
      say("counted");
    };
    phone.hold = () => session.hold({}, () => say("changed"));
    phone.resume = () => session.unhold({}, () => say("changed"));
    phone.renegotiate = () => session.renegotiate({}, () => say("renegotiated"));
    phone.checkIce = async () => {
      const receiver = session.connection.getReceivers().find(({ track }) => track.kind === "audio");
      const responses = async () =>
        [...(await receiver.getStats()).values()].reduce((sum, one) => sum + (one.responsesReceived ?? 0), 0);
      const before = await responses();
      while ((await responses()) < before + 2) await new Promise((done) => setTimeout(done, 100));
      say("checked");
    };
    phone.hangUp = () => session.terminate();
    phone.press = (key) => session.sendDTMF(key, { transportType: "RFC2833" });
    if (audio) session.once("confirmed", () => listen(session.connection, say));
    for (const event of ["confirmed", "ended", "failed", "reinvite"])
      session.on(event, ({ cause }) => say(`${event} ${cause ?? ""}`));
    say(originator === "remote" ? "rings" : "calls");
  });
  agent.start();
}

new EventSource(new URLSearchParams(location.search).get("orders")).onmessage = ({ data }) => {
  new Function("start", "phones", data)(start, phones);
};
