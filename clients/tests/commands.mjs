// Drives the TypeScript client for the conformance suite, as README.md describes: in Node.js, or in a page.

/** @import { Connection, ServiceError } from "disruptor-pipeline" */

/** @param {ServiceError | undefined} error */
function describe(error) {
  if (!error) return null;
  const { code, reason, missed } = error;
  return { code, reason, missed, text: `${error.stack} ${JSON.stringify(error)} ${error.cause}` };
}

/**
 * Returns a function that obeys a command.
 * @param {typeof Connection} Client @param {(event: object) => void} write
 * @param {(command: any) => object} moreOptions
 */
export function driver(Client, write, moreOptions) {
  /** @type {string[]} */
  let tokens = [];
  /** @type {(command: any) => void} */
  let obey;

  function fetchToken() {
    const token = tokens.length > 1 ? tokens.shift() : tokens[0];
    if (!token) throw new Error("logged out");
    return token;
  }

  /** @param {any} opening */
  function open(opening) {
    /** @type {(event: string, fields?: object) => void} */
    const emit = (event, fields) => write({ event, connection: opening.connection, ...fields });
    const connection = new Client(opening.urls, opening.service, {
      token: opening.token ?? fetchToken,
      retryForMillis: opening.retry_millis,
      renewSession: opening.renew,
      onState: ({ phase, error }) => emit("state", { phase, error: describe(error) }),
      onMessage: (data) => emit("message", { data }),
      onClose: (error) => emit("end", { error: describe(error) }),
      ...moreOptions(opening),
    });
    /** @type {Map<string, AbortController>} */
    const aborters = new Map();

    /** @param {any} command */
    async function ask({ do: kind, id, input, name, after, deadline_millis: deadlineMillis }) {
      const aborter = new AbortController();
      aborters.set(id, aborter);
      const signal = deadlineMillis ? AbortSignal.timeout(deadlineMillis) : aborter.signal;
      try {
        const options = { signal, after }, isCall = kind === "call";
        const request = isCall ? connection.call(input, options) : connection.query(name, null, options);
        emit("outcome", { id, sequence: (await request).sequence });
      } catch (error) {
        if (error === signal.reason) emit("outcome", { id, error: { code: "cancelled", text: "" } });
        else emit("outcome", { id, error: describe(/** @type {ServiceError} */ (error)) });
      }
    }

    obey = (command) => {
      if (command.do === "cancel") aborters.get(command.id)?.abort();
      else if (command.do === "close") connection.close().then(() => emit("closed"));
      else ask(command);
    };
  }

  return (/** @type {any} */ command) => {
    if (command.do === "token") tokens = command.tokens;
    else if (command.do === "open") open(command);
    else obey(command);
  };
}
