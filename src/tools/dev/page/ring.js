// The ring tone of an incoming call.

const TONE_HZ = 440
const VOLUME = 0.1
const PERIOD_MS = 3000
const TONE_S = 1

/** @type {{context: AudioContext, timer: ReturnType<typeof setInterval>} | null} */
let ringing = null

/** @param {AudioContext} context */
function playTone(context) {
  const tone = new OscillatorNode(context, { frequency: TONE_HZ })
  tone.connect(new GainNode(context, { gain: VOLUME })).connect(context.destination)
  tone.start()
  tone.stop(context.currentTime + TONE_S)
}

/**
 * Starts or stops the tone. A browser keeps it silent until the user has clicked on the page.
 * @param {boolean} isRinging
 */
export function setRinging(isRinging) {
  if (isRinging && !ringing) {
    const context = new AudioContext()
    playTone(context)
    ringing = { context, timer: setInterval(playTone, PERIOD_MS, context) }
  } else if (!isRinging && ringing) {
    clearInterval(ringing.timer)
    ringing.context.close()
    ringing = null
  }
}
