// The conference rooms of a test double. Legs of other calls are only counted, as guests.
'use strict'
const assert = require('node:assert')
const { randomBytes } = require('node:crypto')

/** @typedef {{ id: string, guests: number, hasStarted: boolean }} Room */
/** @typedef {{ options: Record<string, any>, room?: Room, began: number, hasStarted: boolean }} Seat */

class Rooms {
  /** @type {Map<string, Seat>} */
  seats = new Map()
  /** @type {Map<string, Room>} */
  #rooms = new Map()
  /** @type {object[]} */
  #emptied = []
  #tell
  #now

  /** @param {(event: string, fields: object) => void} tell @param {() => number} now */
  constructor(tell, now) {
    this.#tell = tell
    this.#now = now
  }

  /** @param {string} leg @param {Record<string, any>} options */
  enter(leg, options) {
    assert(options.name, 'conference: missing field `name`')
    if (this.seats.get(leg)?.options.name !== options.name) this.leave(leg, 'stopped')
    const seat = this.seats.get(leg) ?? { options: {}, began: 0, hasStarted: false }
    delete Object.assign(seat.options, options).leg
    this.seats.set(leg, seat)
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

  /** Queues the events of the rooms that have started or ended. */
  settle() {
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
    const seat = this.seats.get(leg)
    if (!seat?.options.bot) return false
    delete seat.options.bot
    this.#tell('streamed', { leg, ms: seat.room ? this.#now() - seat.began : 0, why, error })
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
    } else if (room && ends && why !== 'ended') this.end(name)
  }

  /** @param {string} name @param {number} change */
  changeGuests(name, change) {
    const room = this.#open(name)
    assert((room.guests += change) >= 0, `the room '${name}' has no guest`)
    if (!room.guests && !this.#present(room).length) this.#rooms.delete(name)
  }

  /** @param {string} name */
  end(name) {
    const room = this.#rooms.get(name)
    assert(room, `there is no room '${name}'`)
    for (const [leg] of this.#present(room)) this.leave(leg, 'ended')
    this.#rooms.delete(name)
  }
}

module.exports = { Rooms }
