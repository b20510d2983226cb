// A client for the `[api]` listener: starts, signals and reads calls. index.d.ts documents it.
'use strict'
const http = require('node:http')
const https = require('node:https')
const { text } = require('node:stream/consumers')

/** @param {string} [app] */
const query = app => app ? `?app=${encodeURIComponent(app)}` : ''

class ApiError extends Error {
  /** @param {number} status @param {string} reason */
  constructor(status, reason) {
    super(`${status}: ${reason}`)
    this.status = status
  }
}

class Api {
  #url
  #token
  #ca
  #timeoutMs

  /**
   * @param {string} url
   * @param {string} [token]
   * @param {{ ca?: string | Buffer, timeoutMs?: number }} [options]
   */
  constructor(url, token, { ca, timeoutMs = 30_000 } = {}) {
    this.#url = url.replace(/\/$/, '')
    this.#token = token
    this.#ca = ca
    this.#timeoutMs = timeoutMs
  }

  /** @param {string | string[]} to @param {{ idempotencyKey?: string }} [options] */
  async startCall(to, { idempotencyKey, ...options } = {}) {
    return (await this.#request('calls', JSON.stringify({ to, ...options }), idempotencyKey)).call
  }

  /** @param {string} call @param {unknown} body @param {{ idempotencyKey?: string }} [options] */
  async signal(call, body, { idempotencyKey } = {}) {
    const path = `calls/${encodeURIComponent(call)}/signal`
    await this.#request(path, JSON.stringify(body ?? null), idempotencyKey)
  }

  /** @param {string} call */
  getCall(call) {
    return this.#find(`calls/${encodeURIComponent(call)}`)
  }

  /** @param {string} [app] */
  listCalls(app) {
    return this.#request(`calls${query(app)}`)
  }

  /** @param {string} [app] */
  listConferences(app) {
    return this.#request(`conferences${query(app)}`)
  }

  /** @param {string} room @param {string} [app] */
  getConference(room, app) {
    return this.#find(`conferences/${encodeURIComponent(room)}${query(app)}`)
  }

  /** @param {string} room @param {string} action @param {{ app?: string }} [options] */
  async controlConference(room, action, { app, ...options } = {}) {
    await this.#request(`conferences/${encodeURIComponent(room)}${query(app)}`, JSON.stringify({ action, ...options }))
  }

  /** @param {string} path */
  async #find(path) {
    try {
      return await this.#request(path)
    } catch (error) {
      if (error instanceof ApiError && error.status === 404) return null
      throw error
    }
  }

  /** @param {string} path @param {string} [body] @param {string} [idempotencyKey] */
  async #request(path, body, idempotencyKey) {
    const headers = {
      'Content-Type': 'application/json',
      ...this.#token && { Authorization: `Bearer ${this.#token}` },
      ...idempotencyKey && { 'Idempotency-Key': idempotencyKey },
    }
    const signal = AbortSignal.timeout(this.#timeoutMs)
    const options = { method: body === undefined ? 'GET' : 'POST', headers, ca: this.#ca, signal }
    const { request } = this.#url.startsWith('https:') ? https : http
    /** @type {http.IncomingMessage} */
    const response = await new Promise((resolve, reject) => {
      request(`${this.#url}/v1/${path}`, options, resolve).on('error', reject).end(body)
    })
    const status = response.statusCode ?? 0
    const json = await text(response)
    if (status >= 300) throw new ApiError(status, json.slice(0, 1024))
    return JSON.parse(json)
  }
}

module.exports = { Api, ApiError }
