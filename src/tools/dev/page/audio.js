// The audio of one call: the microphone, the WebRTC connection, the speaker and their levels.

import { ask } from './http.js'

const IS_FIREFOX = navigator.userAgent.includes('Firefox/')
const SOURCE_INTERVAL_MS = 250
const GATHERING_MAX_MS = 1000
const CONNECTING_MAX_MS = 4000
// The level meters begin at this many dB below full scale.
const METER_RANGE_DB = 60

/** @param {unknown} error */
function adviceFor(error) {
  const name = error instanceof Error ? error.name : ''
  const advice = name === 'NotAllowedError'
    ? 'The microphone is blocked. To speak, allow it with the icon in the address bar, and call again.'
    : 'No microphone is available. To speak, connect one or close the program that uses it, and call again.'
  return `${advice} You can still listen and press keys.`
}

/**
 * Firefox sends nothing to loopback, so it gets the address of a relay.
 * @param {string} sdp
 */
async function withReachableAddress(sdp) {
  const port = / 127\.0\.0\.1 (\d+) typ host/.exec(sdp)?.[1]
  return IS_FIREFOX && port ? sdp.replaceAll('127.0.0.1', await ask(`/relays/${port}`, {})) : sdp
}

export class CallAudio {
  #context = new AudioContext()
  #connection = new RTCPeerConnection()
  #speaker = new Audio()
  #analysers = { sent: this.#context.createAnalyser(), received: this.#context.createAnalyser() }
  /** @type {RTCRtpSender | undefined} */
  #sender
  /** @type {number | undefined} */
  #lastSource
  #sourceTimer
  #notify

  /**
   * @param {(text: string) => void} notify Shows a problem.
   * @param {(step: () => Promise<void>) => void} queue Runs a step between the SDP exchanges.
   */
  constructor(notify, queue) {
    this.#notify = notify
    if (!IS_FIREFOX) this.#sourceTimer = setInterval(queue, SOURCE_INTERVAL_MS, () => this.#removeReplacedSource())
    this.#speaker.autoplay = true
    this.#connection.ontrack = ({ track }) => {
      const stream = new MediaStream([track])
      this.#speaker.srcObject = stream
      this.#context.createMediaStreamSource(stream).connect(this.#analysers.received)
    }
    this.#connection.onsignalingstatechange = () => {
      if (this.#connection.signalingState === 'stable') setTimeout(() => this.#checkConnection(), CONNECTING_MAX_MS)
    }
  }

  /** Browsers do not use the loopback interface, and never report a failure if they find no other. */
  #checkConnection() {
    if (['connected', 'closed'].includes(this.#connection.connectionState)) return

    const hasNetwork = this.#connection.localDescription?.sdp.includes('a=candidate')
    this.#notify(hasNetwork
      ? 'The browser cannot reach rtpengine. Run callring dev --sip IP:5060 with the network address of its machine.'
      : 'The browser finds no network, which it needs even for local audio. Connect to any network, or start '
        + 'Chromium with --allow-loopback-in-peer-connection.')
  }

  /**
   * Prompts and bridged audio have different SSRCs. Chromium plays all, but its track, and so the
   * meter, gets only the one that it saw last for the first time. An SSRC is new again after an
   * offer has named it and the next one has not.
   */
  async #removeReplacedSource() {
    const connection = this.#connection
    if (connection.signalingState !== 'stable' || connection.connectionState !== 'connected') return

    const [previous, reports] = [this.#lastSource, await connection.getStats()]
    reports.forEach(report => {
      if (report.type === 'inbound-rtp') this.#lastSource = report.ssrc
    })
    if (!previous || previous === this.#lastSource) return

    const sdp = connection.remoteDescription?.sdp.replace(/a=setup:\w+/, 'a=setup:actpass')
    await connection.setRemoteDescription({ type: 'offer', sdp: `${sdp}a=ssrc:${previous} cname:replaced\r\n` })
    await connection.setRemoteDescription({ type: 'offer', sdp })
    await connection.setRemoteDescription({ type: 'rollback' })
  }

  /** Digits need a track, so silence replaces a missing microphone. */
  async #openInput() {
    try {
      return await navigator.mediaDevices.getUserMedia({ audio: true })
    } catch (error) {
      this.#notify(adviceFor(error))
      const silence = new ConstantSourceNode(this.#context, { offset: 0 })
      const output = this.#context.createMediaStreamDestination()
      silence.connect(output)
      silence.start()
      return output.stream
    }
  }

  async openMicrophone() {
    const stream = await this.#openInput()
    const [track] = stream.getAudioTracks()
    if (this.#connection.signalingState === 'closed') return track.stop()

    this.#sender = this.#connection.addTrack(track, stream)
    this.#context.createMediaStreamSource(stream).connect(this.#analysers.sent)
  }

  /**
   * Returns the answer to an offer, or without one an offer.
   * @param {string} offer
   */
  async describe(offer = '') {
    const connection = this.#connection
    if (offer) await connection.setRemoteDescription({ type: 'offer', sdp: await withReachableAddress(offer) })
    await connection.setLocalDescription()

    if (connection.iceGatheringState !== 'complete') {
      await new Promise(resolve => {
        connection.onicecandidate = ({ candidate }) => candidate || resolve(null)
        setTimeout(resolve, GATHERING_MAX_MS)
      })
    }
    return connection.localDescription?.sdp ?? ''
  }

  /** @param {string} answer It is ignored if early media has brought it before. */
  async accept(answer) {
    if (answer && this.#connection.signalingState === 'have-local-offer') {
      await this.#connection.setRemoteDescription({ type: 'answer', sdp: await withReachableAddress(answer) })
    }
  }

  /** @param {boolean} isMuted */
  setMuted(isMuted) {
    if (this.#sender?.track) this.#sender.track.enabled = !isMuted
  }

  /** @param {string} digit */
  press(digit) {
    const dtmf = this.#sender?.dtmf
    if (this.#connection.connectionState === 'connected') dtmf?.insertDTMF(dtmf.toneBuffer + digit)
    else this.#notify('The audio is not connected, so the digit was not sent.')
  }

  /**
   * Returns a level from 0 to 1.
   * @param {'sent' | 'received'} direction
   */
  level(direction) {
    const analyser = this.#analysers[direction]
    const samples = new Float32Array(analyser.fftSize)
    analyser.getFloatTimeDomainData(samples)
    const power = samples.reduce((sum, sample) => sum + sample * sample, 0) / samples.length
    return Math.max(0, 1 + 10 * Math.log10(power) / METER_RANGE_DB)
  }

  close() {
    clearInterval(this.#sourceTimer)
    this.#sender?.track?.stop()
    this.#connection.close()
    this.#context.close()
    this.#speaker.srcObject = null
  }
}
