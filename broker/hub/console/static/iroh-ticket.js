// Reads a hub's ticket, as broker/protocol/ticket.py does. Format: docs/reference/protocol.md.

const ALPHABET = "abcdefghijklmnopqrstuvwxyz234567";
const MAX_TICKET = 8192; // characters
const MAX_HUBS = 9; // a ticket's own hub and the others of its cluster
const MAX_RELAYS = 8; // for each hub
const CHECKSUM_BYTES = 8;
const ADVICE = "copy the whole ticket again from where the hub printed it";
const RELAY_ADVICE = "a page reaches a hub only through a relay; start the hub with --relay and use its new ticket";

// A ticket may hold an invite's secret, so no message quotes it.
const badTicket = message => Object.assign(new Error(message), { code: "BAD_TICKET" });

/**
 * Parse a ticket. Throws BAD_TICKET if it is damaged, or if none of its hubs has a relay.
 * @returns {{hubs: {id: string, relays: string[]}[], invite?: string}} The hubs start with the ticket's own.
 */
export function readTicket(given) {
  const text = given.replace(/\s/g, "").toLowerCase();
  if (text.startsWith("relay1")) throw badTicket("this is a relay ticket, which is only for hubs; a page needs a hub's ticket or an invite");
  if (/^[0-9a-f]{64}(@|$)/.test(text)) throw badTicket(`this is a NodeId without a relay: ${RELAY_ADVICE}`);
  if (!text.startsWith("hub1")) throw badTicket(`a ticket must start with "hub1"; ${ADVICE}, or upgrade iroh.js`);
  if (text.length > MAX_TICKET) throw badTicket(`a ticket has at most ${MAX_TICKET} characters, but this has ${text.length}; ${ADVICE}`);
  const payload = readPayload(text);
  if (payload[0] !== 1) throw badTicket(`this ticket has version ${payload[0]}, but iroh.js reads version 1; upgrade iroh.js`);
  let body, hubs;
  try {
    body = JSON.parse(new TextDecoder().decode(payload.subarray(1)));
    hubs = readHubs([body, ...(body.others ?? [])]);
    if (typeof (body.secret ?? "") !== "string") throw new TypeError("the secret is not a string");
  } catch {
    throw badTicket("the ticket's checksum is right, but its content is malformed; the program that made it is at fault");
  }
  if (!hubs.some(hub => hub.relays.length)) throw badTicket(`the ticket names no relay: ${RELAY_ADVICE}`);
  return { hubs, invite: body.secret ?? undefined };
}

/** Validate a list of hubs from a ticket or a message, and return the NodeId and relays of each. */
export function readHubs(hubs) {
  return hubs.slice(0, MAX_HUBS).map(({ id, relays = [] }) => {
    const isValid = typeof id === "string" && /^[0-9a-f]{64}$/.test(id) && relays.every(url => /^https?:$/.test(new URL(url).protocol));
    if (!isValid) throw new TypeError("a hub must have a NodeId, and its relays must be http or https URLs");
    return { id, relays: relays.slice(0, MAX_RELAYS) };
  });
}

// Decode the base32 after "hub1", verify the checksum, and return what it covers.
function readPayload(text) {
  const bytes = [];
  let bits = 0, count = 0;
  for (let at = 4; at < text.length; at++) {
    const digit = ALPHABET.indexOf(text[at]);
    if (digit < 0) throw badTicket(`the ticket is damaged: ${JSON.stringify(text[at])} at character ${at + 1} is not valid in it; ${ADVICE}`);
    [bits, count] = [bits << 5 | digit, count + 5];
    if (count < 8) continue;
    bytes.push(bits >> (count -= 8));
    bits &= (1 << count) - 1;
  }
  const payload = Uint8Array.from(bytes.slice(0, -CHECKSUM_BYTES));
  if (bits || count >= 5 || !payload.length || checksum(payload) !== word(Uint8Array.from(bytes), payload.length)) {
    throw badTicket(`the ticket is cut off or mistyped (${text.length} characters, checksum wrong); ${ADVICE}`);
  }
  return payload;
}

// BLAKE2b (RFC 7693), which WebCrypto lacks. It is here so that a damaged ticket fails before the module is downloaded.
const IV = [
  0x6a09e667f3bcc908n, 0xbb67ae8584caa73bn, 0x3c6ef372fe94f82bn, 0xa54ff53a5f1d36f1n,
  0x510e527fade682d1n, 0x9b05688c2b3e6c1fn, 0x1f83d9abfb41bd6bn, 0x5be0cd19137e2179n,
];
const SIGMA = [
  "0123456789abcdef", "ea489fd61c02b753", "b8c052fdae367194", "7931dcbe265a40f8", "905724afe1bc683d",
  "2c6a0b834d75fe19", "c51fed4a0763928b", "db7ec13950f4862a", "6fe9b308c2d714a5", "a2847615fb9e3cd0",
];
const LANES = [[0, 4, 8, 12], [1, 5, 9, 13], [2, 6, 10, 14], [3, 7, 11, 15], [0, 5, 10, 15], [1, 6, 11, 12], [2, 7, 8, 13], [3, 4, 9, 14]];
const u64 = number => BigInt.asUintN(64, number);
const rotate = (number, bits) => u64(number >> bits | number << (64n - bits));
// The little-endian 64-bit word at an offset, padded with zeros.
const word = (bytes, at) => bytes.subarray(at, at + 8).reduceRight((sum, byte) => sum << 8n | BigInt(byte), 0n);

function checksum(bytes) {
  const person = new TextEncoder().encode("hub-ticket");
  const parameters = [0x01010000n | BigInt(CHECKSUM_BYTES), 0n, 0n, 0n, 0n, 0n, word(person, 0), word(person, 8)];
  let state = IV.map((value, n) => value ^ parameters[n]);
  for (let at = 0; at < bytes.length; at += 128) {
    const v = [...state, ...IV], block = v.map((_, n) => word(bytes, at + 8 * n));
    v[12] ^= BigInt(Math.min(at + 128, bytes.length));
    if (at + 128 >= bytes.length) v[14] = u64(~v[14]);
    for (let round = 0; round < 12; round++) {
      const order = [...SIGMA[round % 10]];
      for (const [a, b, c, d] of LANES) {
        for (const [first, second] of [[32n, 24n], [16n, 63n]]) {
          v[a] = u64(v[a] + v[b] + block[parseInt(order.shift(), 16)]);
          v[d] = rotate(v[d] ^ v[a], first);
          v[c] = u64(v[c] + v[d]);
          v[b] = rotate(v[b] ^ v[c], second);
        }
      }
    }
    state = state.map((value, n) => value ^ v[n] ^ v[n + 8]);
  }
  return state[0];
}
