// Lets the test double reject the options that a node would reject.
'use strict'

/** @type {Record<string, string>} */
const OPTIONS = {
  ring: 'leg',
  answer: 'leg',
  reject: 'status headers leg',
  dial: 'to as from from_name ring_s join keep early_media cut_prompt on_lost headers media detect',
  collect: 'max end first_s next_s secret speech digits language hints pause_s barge_in leg',
  play: 'voice language leg',
  say: 'voice language leg',
  dtmf: 'leg',
  record: 'name max_s silence_s end scope channels prompts transcribe language leg',
  pause_recording: 'name leg',
  resume_recording: 'name leg',
  stream: 'url name listen parameters connect_first leg',
  conversation: 'url parameters connect_first greeting language tts_language stt_language voice voices hints pause_s '
    + 'interruptible greeting_interruptible report_while_speaking preemptible digits events leg',
  conference: 'name muted hold coach tone music start_on_entry end_on_exit max record play bot pass_digits leg',
  enqueue: 'name agents priority max max_wait_s music strategy ring_s wrap_up_s keep leg',
  stop: 'what name leg',
  request: 'method type body headers leg',
  transfer: 'to headers leg',
  tell: 'call body',
  shared: 'name value if_version ttl_s',
  join: 'keep',
  hold: 'leg',
  hangup: 'leg',
}

/**
 * A switch of a command, and then the options that require it.
 * @type {Record<string, string[]>}
 */
const SWITCHES = {
  collect: ['speech', 'digits', 'language', 'hints', 'pause_s', 'barge_in'],
  record: ['transcribe', 'language'],
}

/** @param {Record<string, unknown>} command */
function checkOptions(command) {
  const verb = Object.keys(command).find(name => Object.hasOwn(OPTIONS, name))
  if (!verb) return
  const { [verb]: value, ...outer } = command
  const inner = typeof value === 'object' && !Array.isArray(value) ? value : {}
  const known = OPTIONS[verb].split(' ')
  const unknown = Object.keys({ ...inner, ...outer }).find(name => !known.includes(name))
  if (unknown) throw new TypeError(`${verb} has no option '${unknown}'; it has ${known.join(', ')}`)

  const [required, ...dependents] = SWITCHES[verb] ?? []
  const given = new Map(Object.entries({ ...inner }))
  const dependent = dependents.find(name => given.has(name))
  if (dependent && !given.get(required)) throw new TypeError(`${verb}: ${dependent} requires "${required}": true`)
}

/** @param {Record<string, any>[]} commands */
function checkEarlyMedia(commands) {
  for (const [at, { dial }] of commands.entries()) {
    if (!dial?.early_media || dial.join) continue
    const later = commands.slice(at).filter(command => command.conference)
    if (!dial.as || !later.some(command => (command.conference.leg ?? command.leg) === dial.as)) {
      throw new TypeError('dial: early_media requires join, or a later conference for the leg')
    }
  }
}

/** @param {unknown} detect */
function checkDetect(detect) {
  const known = ['message_end', 'speech_s', 'pause_s', 'silence_s', 'max_s']
  if (typeof (detect ?? {}) !== 'object' || Object.keys(detect ?? {}).some(name => !known.includes(name))) {
    throw new TypeError(`dial: detect: expected an object with any of ${known.join(', ')}`)
  }
}

module.exports = { checkDetect, checkEarlyMedia, checkOptions }
