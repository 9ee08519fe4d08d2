// JSON with exact 64-bit integers. JSON.parse rounds those above 2^53, which turns one id into another.

const SMALLEST = -(2n ** 63n), LARGEST = 2n ** 64n - 1n; // the hub reads others as floating point
const INTEGER = /^-?\d+$/;

/** A number with the digits that it was written with. Arithmetic sees the rounded value, JSON.stringify the digits. */
class Exact extends Number {
  #digits;
  constructor(digits) {
    super(digits);
    this.#digits = digits;
  }
  toString() { return this.#digits; }
  toJSON() { return JSON.rawJSON(this.#digits); }
}

/** Replaces Exact in a browser without JSON.rawJSON, where the digits are lost. */
class Rounded extends Number {
  toJSON() { return `about ${this} (rounded by this browser)`; }
}

const isLarge = value => typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;

/** Parse a message from the hub. */
export function parseMessage(text) {
  if (!/[:,[]\s*-?\d{16}/.test(text)) return JSON.parse(text); // a reviver is several times slower
  return JSON.parse(text, (_, value, context) =>
    (!isLarge(value) ? value : JSON.rawJSON ? new Exact(context.source) : new Rounded(value)));
}

/** Parse JSON that the user typed. Throws SyntaxError, or RangeError for a number that would arrive changed. */
export function parseInput(text) {
  return JSON.parse(text, (_, value, context) => {
    if (!isLarge(value)) return value;
    if (!JSON.rawJSON) throw new RangeError("this browser rounds numbers above 2^53; use a newer one, or “broker call”");
    const { source } = context;
    const fits = INTEGER.test(source) ? BigInt(source) >= SMALLEST && BigInt(source) <= LARGEST : Number.isFinite(value);
    if (!fits) throw new RangeError(`${source} does not fit in 64 bits`);
    return new Exact(source);
  });
}

/** Parse the value of a number field, which allows more than JSON does ("007", ".5"). Throws like parseInput. */
export function parseNumber(text, isInteger) {
  if (INTEGER.test(text)) return parseInput(String(BigInt(text)));
  if (isInteger && isLarge(Number(text))) throw new RangeError(`${text} would be rounded; write it with digits only`);
  return Number(text);
}
