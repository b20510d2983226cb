// Requests to callring dev.

/**
 * @param {string} path
 * @param {object} [body] Makes it a POST.
 */
export async function ask(path, body) {
  const post = { method: 'POST', headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(body) }
  const response = await fetch(path, body && post)
  const json = await response.json()
  if (!response.ok) throw new Error(json.error)
  return json
}
