// The console's key. It is not the one that broker.js gives to the origin's other pages, so their logins stay apart.
// Both are in one object store, which lets a single transaction move a key.

const PAGES = 0, CONSOLE = "console"; // the records; broker.js reads the first

const generate = () => crypto.subtle.generateKey("Ed25519", false, ["sign"]);
const result = request => new Promise((resolve, reject) => {
  request.onsuccess = request.oncomplete = () => resolve(request.result);
  request.onerror = request.onabort = () => reject(request.error);
});

/**
 * Return the console's key pair. Earlier releases had one key for the console and the pages, without the mark `forPages`.
 * The console takes that over, so that its operator stays logged in, and the pages get a new one.
 */
export async function consoleKeyPair() {
  try {
    const fresh = await generate(), forPages = { ...(await generate()), forPages: true }, opening = indexedDB.open("broker");
    opening.onupgradeneeded = () => opening.result.createObjectStore("keys").add(forPages, PAGES);
    const db = await result(opening), transaction = db.transaction("keys", "readwrite"), keys = transaction.objectStore("keys");
    db.close(); // when the transaction has ended
    let [own, shared] = await Promise.all([CONSOLE, PAGES].map(record => result(keys.get(record))));
    if (!own) {
      own = shared.forPages ? fresh : shared;
      keys.put(own, CONSOLE);
      if (own === shared) keys.put(forPages, PAGES);
    }
    await result(transaction);
    return own;
  } catch (cause) {
    throw new Error("cannot create a key: that requires https or localhost, Ed25519 and IndexedDB; enter a token instead", { cause });
  }
}
