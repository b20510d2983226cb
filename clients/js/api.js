// A client for the `[api]` listener: starts, signals and reads calls, controls rooms and queues.
// index.d.ts documents it.
'use strict'
const { randomUUID } = require('node:crypto')
const { ApiError, Members, TooManyRequests } = require('./members.js')

/** @param {string} [app] @param {number} [skip] */
function query(app, skip) {
  const given = [app && `app=${encodeURIComponent(app)}`, skip && `skip=${skip}`].filter(Boolean)
  return given.length ? `?${given.join('&')}` : ''
}

class Api {
  #members

  /**
   * @param {string | string[]} urls
   * @param {string} [token]
   * @param {{ ca?: string | Buffer, timeoutMs?: number }} [options]
   */
  constructor(urls, token, options = {}) {
    this.#members = new Members([urls].flat(), token, options)
  }

  /** @param {string | string[]} to @param {{ idempotencyKey?: string }} [options] */
  async startCall(to, { idempotencyKey, ...options } = {}) {
    return (await this.#postOnce('calls', { to, ...options }, idempotencyKey)).call
  }

  /** @param {string} call */
  async cancelCall(call) {
    await this.#find(`calls/${encodeURIComponent(call)}`, 'DELETE')
  }

  /** @param {string} call @param {unknown} body @param {{ idempotencyKey?: string }} [options] */
  async signal(call, body, { idempotencyKey } = {}) {
    await this.#postOnce(`calls/${encodeURIComponent(call)}/signal`, body ?? null, idempotencyKey)
  }

  /** @param {string} call */
  getCall(call) {
    return this.#find(`calls/${encodeURIComponent(call)}`)
  }

  /** @param {string} [app] */
  listCalls(app) {
    return this.#members.send({ method: 'GET', path: `calls${query(app)}` })
  }

  /** @param {string} [app] */
  events(app) {
    return this.#members.stream(`events${query(app)}`)
  }

  /** @param {string} [app] */
  listConferences(app) {
    return this.#members.send({ method: 'GET', path: `conferences${query(app)}` })
  }

  /** @param {string} room @param {string} [app] */
  getConference(room, app) {
    return this.#find(`conferences/${encodeURIComponent(room)}${query(app)}`)
  }

  /** @param {string} room @param {string} action @param {{ app?: string }} [options] */
  async controlConference(room, action, { app, ...options } = {}) {
    const path = `conferences/${encodeURIComponent(room)}${query(app)}`
    const body = JSON.stringify({ action, ...options })
    await this.#members.send({ method: 'POST', path, body, isRepeatable: action !== 'play' })
  }

  /** @param {string} [app] */
  listQueues(app) {
    return this.#members.send({ method: 'GET', path: `queues${query(app)}` })
  }

  /** @param {string} queue @param {string} [app] @param {{ skip?: number }} [options] */
  getQueue(queue, app, { skip } = {}) {
    return this.#find(`queues/${encodeURIComponent(queue)}${query(app, skip)}`)
  }

  /** @param {string} queue @param {string} agent @param {string} state @param {{ app?: string }} [options] */
  async setAgent(queue, agent, state, { app } = {}) {
    const path = `queues/${encodeURIComponent(queue)}/agents${query(app)}`
    await this.#members.send({ method: 'POST', path, body: JSON.stringify({ agent, state }) })
  }

  /** @param {string} queue @param {string} [app] */
  async deleteQueue(queue, app) {
    await this.#find(`queues/${encodeURIComponent(queue)}${query(app)}`, 'DELETE')
  }

  /** @param {string} path @param {unknown} body @param {string} [key] */
  #postOnce(path, body, key) {
    return this.#members.send({ method: 'POST', path, body: JSON.stringify(body), idempotencyKey: key || randomUUID() })
  }

  /** @param {string} path */
  async #find(path, method = 'GET') {
    try {
      return await this.#members.send({ method, path })
    } catch (error) {
      if (error instanceof ApiError && error.status === 404) return null
      throw error
    }
  }
}

module.exports = { Api, ApiError, TooManyRequests }
