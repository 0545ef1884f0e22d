// Serves the suite's TypeScript services. Its environment variables are those of python/serve.py,
// and BIDIRECTIONAL: "yes" for streaming over HTTP/2, "no" for request-response over HTTP/1.1.
import * as http from "node:http";
import * as http2 from "node:http2";
import { createEndpointHandler } from "@restatedev/restate-sdk";
import * as basics from "./basics.ts";
import * as calls from "./calls.ts";
import * as context from "./context.ts";
import * as futures from "./futures.ts";
import { Ledger } from "./ledger.ts";
import * as steps from "./steps.ts";
import * as virtualObjects from "./virtual_objects.ts";
import * as waiting from "./waiting.ts";
import * as workflows from "./workflows.ts";

const { PORT = "", PREFIX = "", LEDGER = "", VERSION = "", BIDIRECTIONAL = "" } = process.env;
const { PROTOCOL_MAX = "", IDENTITY_KEY = "", CODEC = "" } = process.env;
const ledger = new Ledger(LEDGER);
const isBidirectional = BIDIRECTIONAL === "yes";

const invert = (bytes: Uint8Array) => bytes.map((byte) => byte ^ 0xff);
const codec = { encode: invert, decode: async (bytes: Uint8Array) => invert(bytes) };

const handler = createEndpointHandler({
  bidirectional: isBidirectional,
  identityKeys: IDENTITY_KEY ? [IDENTITY_KEY] : undefined,
  journalValueCodecProvider: CODEC === "yes" ? async () => codec : undefined,
  services: [
    ...basics.services(PREFIX, ledger),
    ...steps.services(PREFIX, ledger, VERSION),
    ...virtualObjects.services(PREFIX, ledger),
    ...waiting.services(PREFIX, ledger),
    ...calls.services(PREFIX, ledger),
    ...context.services(PREFIX, ledger),
    ...futures.services(PREFIX),
    ...workflows.services(PREFIX),
  ],
});

// Replaces the highest protocol version in discovery responses. The SDK always reports its own.
const withProtocolMax = (request: any, response: any) => {
  if (request.url.endsWith("/discover")) {
    const write = response.write.bind(response);
    response.write = (body: Uint8Array, done: () => void) => {
      const document = JSON.parse(Buffer.from(body).toString());
      document.maxProtocolVersion = Number(PROTOCOL_MAX);
      return write(JSON.stringify(document), done);
    };
  }
  handler(request, response);
};

const server = isBidirectional
  ? http2.createServer(withProtocolMax)
  : http.createServer(withProtocolMax);
server.listen(Number(PORT), "127.0.0.1");
