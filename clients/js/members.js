// Sends a request to the members of a cluster in turn, until one of them serves it.
'use strict'
const http = require('node:http')
const https = require('node:https')
const { text } = require('node:stream/consumers')
const { setTimeout: sleep } = require('node:timers/promises')

/** How long one of several members may be silent before the next one is tried. */
const ATTEMPT_MS = 5000
/** The pause after a round in which no member has served the request. */
const PAUSE_MS = 250
/** A member sends a comment on an idle event stream every 15 s. */
const STREAM_SILENCE_MS = 20_000
/** The codes of errors which show that a URL has no member, so that waiting is pointless. */
const ABSENT = /ECONNREFUSED|ENOTFOUND|CERT|UNABLE_TO_VERIFY/

/**
 * A request below `/v1/`. It is repeatable if a second copy has no further effect.
 * @typedef {{ method: string, path: string, body?: string, idempotencyKey?: string, isRepeatable?: boolean }} Request
 */

class ApiError extends Error {
  /** @param {number} status @param {string} reason */
  constructor(status, reason) {
    super(`${status}: ${reason}`)
    this.status = status
  }
}

class TooManyRequests extends ApiError {
  /** @param {string} reason @param {number} retryAfterS */
  constructor(reason, retryAfterS) {
    super(429, reason)
    this.retryAfterS = retryAfterS
  }
}

/** @param {unknown} error */
const isAbsent = error => error instanceof Error && 'code' in error && ABSENT.test(String(error.code))

/** The API listeners of a cluster. A request starts at the one that has served the last. */
class Members {
  #urls
  #token
  #ca
  #timeoutMs
  #preferred = 0

  /**
   * @param {string[]} urls
   * @param {string | undefined} token
   * @param {{ ca?: string | Buffer, timeoutMs?: number }} options
   */
  constructor(urls, token, { ca, timeoutMs = 30_000 }) {
    if (!urls.length || !urls.every(url => /^https?:\/\//.test(url))) {
      throw new TypeError(`expected one or more URLs such as https://node1:8443, not ${JSON.stringify(urls)}`)
    }
    this.#urls = urls.map(url => url.replace(/\/$/, ''))
    this.#token = token?.trim()
    this.#ca = ca
    this.#timeoutMs = timeoutMs
  }

  /**
   * Returns the JSON of the response, or throws the last failure.
   * @param {Request} request
   */
  async send(request) {
    const deadline = performance.now() + this.#timeoutMs
    const count = this.#urls.length
    const attemptMs = count > 1 ? Math.min(ATTEMPT_MS, this.#timeoutMs / count) : this.#timeoutMs

    for (;;) {
      const failures = []
      for (const index of this.#round()) {
        const timeoutMs = Math.max(PAUSE_MS, Math.min(attemptMs, deadline - performance.now()))
        let body, isSent = false
        try {
          body = await text(await this.#open(index, request, timeoutMs, () => { isSent = true }))
        } catch (error) {
          const allowsRetry = error instanceof ApiError ? error.status === 503 : request.isRepeatable !== false || !isSent
          if (!allowsRetry) throw error
          failures.push(error)
          continue
        }
        this.#preferred = index
        return JSON.parse(body || '{}')
      }

      if (failures.every(isAbsent) || performance.now() + PAUSE_MS >= deadline) {
        throw failures.find(error => error instanceof ApiError) ?? failures.at(-1)
      }
      await sleep(PAUSE_MS)
    }
  }

  /**
   * Yields the data of server-sent events, and continues at the next member after a loss.
   * @param {string} path
   */
  async* stream(path) {
    for (;;) {
      for (const index of this.#round()) {
        let reason = 'closed'
        try {
          const response = await this.#open(index, { method: 'GET', path }, STREAM_SILENCE_MS)
          let unread = ''
          for await (const chunk of response.setEncoding('utf8')) {
            const lines = (unread + chunk).split('\n')
            unread = lines.pop() ?? ''
            for (const line of lines) if (line.startsWith('data:')) yield JSON.parse(line.slice('data:'.length))
          }
        } catch (error) {
          // Each member has its own limit of streams.
          if (error instanceof ApiError && ![429, 503].includes(error.status)) throw error
          reason = String(error)
        }
        console.warn(`${this.#urls[index]}: ${reason}; connecting again`)
      }
      await sleep(PAUSE_MS)
    }
  }

  #round() {
    return this.#urls.map((_, step) => (this.#preferred + step) % this.#urls.length)
  }

  /** @param {number} index @param {Request} request @param {number} timeout @param {() => void} [onSent] */
  async #open(index, { method, path, body, idempotencyKey }, timeout, onSent = () => {}) {
    const url = `${this.#urls[index]}/v1/${path}`
    const headers = {
      'Content-Type': 'application/json',
      ...this.#token && { Authorization: `Bearer ${this.#token}` },
      ...idempotencyKey && { 'Idempotency-Key': idempotencyKey },
    }
    /** @type {http.IncomingMessage} */
    const response = await new Promise((resolve, reject) => {
      const sent = (url.startsWith('https:') ? https : http).request(url, { method, headers, ca: this.#ca, timeout }, resolve)
      sent.on('timeout', () => sent.destroy(new Error(`${url}: no response within ${Math.round(timeout)} ms`)))
      sent.on('error', reject).on('finish', onSent).end(body)
    })

    const status = response.statusCode ?? 0
    if (status < 300) return response
    const reason = (await text(response)).slice(0, 1024)
    if (status === 429) throw new TooManyRequests(reason, Number(response.headers['retry-after']) || 1)
    throw new ApiError(status, reason)
  }
}

module.exports = { ApiError, Members, TooManyRequests }
