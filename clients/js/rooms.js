// The conference rooms of a test double. Legs of other calls are only counted, as guests.
'use strict'
const assert = require('node:assert')
const { randomBytes } = require('node:crypto')
const { isDeepStrictEqual } = require('node:util')

/** @typedef {{ id: string, guests: number, hasStarted: boolean, recording?: string }} Room */
/**
 * `follows` is whether it has followed its leg from a stream. Only such a bot can follow it further.
 * @typedef {{ options: Record<string, any>, began?: number, follows?: boolean }} Bot
 */
/**
 * `changes` has the actions for the room's recording that wait for the leg's entry. `hasSettled` is
 * whether it was in the room before the legs that enter now.
 * @typedef {{ options: Record<string, any>, room?: Room, began: number, hasStarted: boolean, bot?: Bot, changes: string[], removesBots?: boolean, hasSettled?: boolean }} Seat
 */

/**
 * The state of a room's recording after an action, by the state before.
 * @type {Record<string, Record<string, string>>}
 */
const RECORDING_ACTIONS = {
  start_recording: { none: 'running' },
  pause_recording: { running: 'paused' },
  resume_recording: { paused: 'running' },
  stop_recording: { running: 'none', paused: 'none' },
}

/**
 * Returns whether a command names the running bot, which then keeps its connection.
 * @param {Record<string, any>} running @param {Record<string, any>} named
 */
function isSameBot(running, named) {
  if ('conversation' in running || 'conversation' in named) return false
  const hasSameParameters = !Object.keys(named.parameters ?? {}).length || isDeepStrictEqual(named.parameters, running.parameters)
  return isDeepStrictEqual([running.url ?? []].flat(), [named.url ?? []].flat()) && hasSameParameters
}

class Rooms {
  /** @type {Map<string, Seat>} */
  seats = new Map()
  /** @type {Map<string, Room>} */
  #rooms = new Map()
  /** @type {object[]} */
  #emptied = []
  #call
  #tell
  #now
  #onEnd

  /**
   * @param {string} call
   * @param {(event: string, fields: object) => void} tell
   * @param {() => number} now
   * @param {(room: string) => void} onEnd Gets each room that has ended or lost its last participant.
   */
  constructor(call, tell, now, onEnd) {
    this.#call = call
    this.#tell = tell
    this.#now = now
    this.#onEnd = onEnd
  }

  /**
   * Executes a `conference` command. `following` is the bot that follows the leg from its stream, and
   * `waits` is whether the leg rings or gets a prompt.
   * @param {string} leg @param {Record<string, any>} options @param {{ following?: Bot, waits: boolean }} state
   */
  enter(leg, options, { following, waits }) {
    assert(options.name, 'conference: missing field `name`')
    const hadBot = Boolean(this.seats.get(leg)?.bot), bot = following ?? this.releaseBot(leg, options.bot)
    if (this.seats.get(leg)?.options.name !== options.name) this.leave(leg, 'stopped')
    const isEntry = !this.seats.has(leg)
    const seat = this.seats.get(leg) ?? { options: {}, began: 0, hasStarted: false, changes: [] }
    this.seats.set(leg, seat)

    if ('bot' in options) {
      this.endBot(leg, 'stopped')
      if (options.bot) seat.bot = bot ?? { options: options.bot }
      else if (isEntry || !hadBot) {
        seat.removesBots = waits && !seat.room
        if (!seat.removesBots) this.#removeBots(options.name)
      }
    }
    delete Object.assign(seat.options, options).leg

    const actions = []
    if (options.record) actions.push('start_recording', ...isEntry ? [] : ['resume_recording'])
    else if (options.record === false && !isEntry) actions.push('stop_recording')
    for (const action of actions) {
      if (seat.room) this.request(options.name, action)
      else seat.changes.push(action)
    }
  }

  /**
   * Takes the leg's bot out of its room without an event, if it is the one that is named.
   * @param {string} leg @param {Record<string, any> | null} [named]
   */
  releaseBot(leg, named) {
    const seat = this.seats.get(leg)
    return seat?.bot?.follows && named && isSameBot(seat.bot.options, named) ? this.#takeBot(seat) : undefined
  }

  /** @param {Seat} seat */
  #takeBot(seat) {
    const { bot } = seat
    if (bot) delete seat.options.bot
    delete seat.bot
    return bot
  }

  /** @param {Seat} seat */
  #applyChanges(seat) {
    if (!seat.room) return
    for (const [leg, other] of seat.removesBots ? this.#present(seat.room) : []) {
      if (other.hasSettled) this.endBot(leg, 'stopped')
    }
    seat.removesBots = false
    if (seat.bot) seat.bot.began ??= this.#now()
    for (const action of seat.changes.splice(0)) this.controlRecording(seat.options.name, action)
  }

  /** @param {string} name */
  #removeBots(name) {
    for (const [leg, seat] of this.seats) if (seat.options.name === name) this.endBot(leg, 'stopped')
  }

  /** @param {Room} room */
  #present(room) { return [...this.seats].filter(([, seat]) => seat.room === room) }

  /** @param {string} name */
  #open(name) {
    const room = this.#rooms.get(name) ?? { id: randomBytes(8).toString('hex'), guests: 0, hasStarted: false }
    this.#rooms.set(name, room)
    return room
  }

  /** Seats a leg that is answered and gets no prompt. @param {string} leg */
  admit(leg) {
    const seat = this.seats.get(leg)
    if (!seat || seat.room) return
    const room = this.#open(seat.options.name), present = this.#present(room).map(([, one]) => one)
    const size = present.length + room.guests
    if ([seat, ...present].some(one => size >= (one.options.max ?? 250))) return this.leave(leg, 'full')
    Object.assign(seat, { room, began: this.#now() })
    this.#tell('conference_joined', { leg, room: seat.options.name, conference_id: room.id, participants: size + 1 })
  }

  /** Applies the legs' changes, and queues the events of rooms that have started or ended. */
  settle() {
    for (const seat of this.seats.values()) this.#applyChanges(seat)
    for (const seat of this.seats.values()) seat.hasSettled = Boolean(seat.room)
    for (const [name, room] of this.#rooms) {
      const speakers = this.#present(room).map(([, seat]) => seat.options).filter(one => !one.coach)
      const count = room.guests + speakers.length + speakers.filter(one => one.bot).length
      room.hasStarted ||= count >= 2 && (room.guests > 0 || speakers.some(one => one.start_on_entry ?? true))
      for (const [leg, seat] of this.#present(room).filter(([, one]) => room.hasStarted && !one.hasStarted)) {
        seat.hasStarted = true
        this.#tell('conference_started', { leg, room: name, conference_id: room.id })
      }
    }
    for (const fields of this.#emptied.splice(0)) this.#tell('conference_ended', fields)
  }

  /** @param {string} leg @param {string} why @param {string} [error] */
  endBot(leg, why, error) {
    const seat = this.seats.get(leg), bot = seat && this.#takeBot(seat)
    if (!bot) return false
    this.#tell('streamed', { leg, ms: this.#now() - (bot.began ?? this.#now()), why, error })
    return true
  }

  /** @param {string} leg @param {string} why */
  leave(leg, why) {
    this.endBot(leg, 'stopped')
    const seat = this.seats.get(leg)
    if (!seat) return
    const { room, options: { name, end_on_exit: ends } } = seat
    this.seats.delete(leg)
    this.#tell('conference_left', { leg, room: name, ms: room ? this.#now() - seat.began : 0, why })
    if (room && !room.guests && !this.#present(room).length) {
      this.#rooms.delete(name)
      this.#emptied.push({ room: name, conference_id: room.id })
      this.#onEnd(name)
    } else if (room && ends && why !== 'ended') this.end(name)
  }

  /** @param {string} name @param {number} change */
  changeGuests(name, change) {
    const room = this.#open(name)
    assert((room.guests += change) >= 0, `the room '${name}' has no guest`)
    if (room.guests || this.#present(room).length) return
    this.#rooms.delete(name)
    this.#onEnd(name)
  }

  /** @param {string} name */
  end(name) {
    const room = this.#rooms.get(name)
    assert(room, `there is no room '${name}'`)
    for (const [leg] of this.#present(room)) this.leave(leg, 'ended')
    if (this.#rooms.delete(name)) this.#onEnd(name)
  }

  get recordings() {
    const recorded = [...this.#rooms].filter(([, room]) => (room.recording ?? 'none') !== 'none')
    return Object.fromEntries(recorded.map(([name, room]) => [name, room.recording]))
  }

  /** @param {string} name @param {string} action */
  controlRecording(name, action) {
    const room = this.#rooms.get(name)
    assert(room, `there is no room '${name}'`)
    assert(Object.hasOwn(RECORDING_ACTIONS, action), `there is no action '${action}'`)
    room.recording = RECORDING_ACTIONS[action][room.recording ?? 'none'] ?? room.recording
  }

  /**
   * Applies a command's action to a room's recording. Returns whether there is one. A leg that will
   * change the recording at its entry repeats the action then.
   * @param {string} name @param {string} action
   */
  request(name, action) {
    const seats = [...this.seats.values()].filter(seat => seat.options.name === name)
    const isInside = seats.some(seat => seat.room)
    if (isInside) this.controlRecording(name, action)
    for (const seat of seats) if (!seat.room && (seat.changes.length || !isInside)) seat.changes.push(action)
    return seats.some(seat => seat.changes.includes('start_recording') || Object.hasOwn(this.recordings, name))
  }

  /**
   * Returns each source with each of its receivers.
   * @param {string[]} prompted @param {string[]} ringing The legs with ringback.
   */
  mix(prompted, ringing) {
    /** @type {string[][]} */
    const paths = []
    /** @param {string} source @param {string[]} receivers */
    const send = (source, receivers) => paths.push(...receivers.map(receiver => [source, receiver]))

    for (const [leg, seat] of this.seats) {
      const { muted, hold, name } = seat.options, room = this.#rooms.get(name)
      if (!room) continue
      const audience = this.#audience(seat, room, prompted)
      if (ringing.includes(leg)) send(leg, audience)
      if (!seat.room?.hasStarted) continue

      const own = hold || prompted.includes(leg) ? [] : [leg], bot = seat.bot ? [`bot:${leg}`] : []
      if (own.length && !muted) send(leg, [...audience, ...bot])
      if (seat.bot) send(bot[0], [...audience, ...own])
      if (room.guests) send('guest', [...own, ...bot])
    }
    return paths
  }

  /**
   * Returns the other legs and their bots that get the audio of a seat.
   * @param {Seat} seat @param {Room} room @param {string[]} prompted
   */
  #audience(seat, room, prompted) {
    const others = this.#present(room).filter(([, other]) => other !== seat), { coach } = seat.options
    const legs = others.filter(([leg, other]) => !other.options.hold && !prompted.includes(leg)).map(([leg]) => leg)
    if (coach) return legs.filter(leg => leg === coach.leg && (coach.call ?? this.#call) === this.#call)
    return [...legs, ...others.filter(([, other]) => other.bot).map(([leg]) => `bot:${leg}`)]
  }
}

module.exports = { Rooms, isSameBot }
