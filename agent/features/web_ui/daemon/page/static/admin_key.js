// An admin's key in this browser. It is read from a file, cannot be exported again, and is forgotten with the page.

const SPKI = "302a300506032b6570032100"; // RFC 8410: the fixed part before an Ed25519 public key

let key = null; // {id, public, secret}

export const hex = (data) => Array.from(new Uint8Array(data), (byte) => byte.toString(16).padStart(2, "0")).join("");
const fromHex = (text) => Uint8Array.from(text.match(/../g), (pair) => parseInt(pair, 16));
/** @param {string} text */
export const fromBase64 = (text) => Uint8Array.from(atob(text), (one) => one.charCodeAt(0));

/** Reads a file that `atoll admin key` or `atoll init` has made. */
export async function readKey(file) {
  if (!globalThis.crypto?.subtle) throw new Error("This browser can sign only on pages that use TLS or come from this machine.");
  const match = /-----BEGIN PRIVATE KEY-----([\sA-Za-z0-9+/=]+)-----END/.exec(file.size < 10_000 ? await file.text() : "");
  if (!match) throw new Error(`${file.name} is not an admin key. The key file is named admin.key and begins with BEGIN PRIVATE KEY.`);
  const data = fromBase64(match[1].replace(/\s/g, ""));
  let readable;
  try {
    readable = await crypto.subtle.importKey("pkcs8", data, "Ed25519", true, ["sign"]);
  } catch {
    throw new Error(`${file.name} is not an Ed25519 key, or this browser is too old for such keys.`);
  }
  const { x } = await crypto.subtle.exportKey("jwk", readable);
  const open = fromBase64(x.replaceAll("-", "+").replaceAll("_", "/"));
  const id = hex(await crypto.subtle.digest("SHA-256", fromHex(SPKI + hex(open))));
  key = { id, public: hex(open), secret: await crypto.subtle.importKey("pkcs8", data, "Ed25519", false, ["sign"]) };
  return id;
}

export const forgetKey = () => (key = null);
export const keyId = () => key?.id ?? null;
export const publicKey = () => key.public;

/** Signs bytes; the result is hexadecimal. */
export const signBytes = async (data) => hex(await crypto.subtle.sign("Ed25519", key.secret, data));
