// The SDK's handler for AWS Lambda as an HTTP server on PORT. The body of a request is the JSON
// event, and the body of the response is the function's result.
import * as http from "node:http";
import { createEndpointHandler, service } from "@restatedev/restate-sdk/lambda";
import type { Context } from "@restatedev/restate-sdk/lambda";

const { PORT = "" } = process.env;

const greeter = service({
  name: "FunctionTs",
  handlers: {
    greet: async (ctx: Context, name: string) => {
      const greeting = await ctx.run("greeting", () => "hello");
      await ctx.sleep(10);
      return `${greeting} ${name}`;
    },
    repeat: async (_ctx: Context, size: number) => "x".repeat(size),
  },
});

const handler = createEndpointHandler({ services: [greeter] });

http
  .createServer((request, response) => {
    const chunks: Buffer[] = [];
    request.on("data", (chunk: Buffer) => chunks.push(chunk));
    request.on("end", async () => {
      const result = await handler(JSON.parse(Buffer.concat(chunks).toString()), {} as never);
      response.end(JSON.stringify(result));
    });
  })
  .listen(Number(PORT), "127.0.0.1");
