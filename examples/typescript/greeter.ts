// A minimal service: node examples/typescript/greeter.ts, then register http://localhost:9080.
import * as restate from "@restatedev/restate-sdk";

const greeter = restate.service({
  name: "Greeter",
  handlers: {
    greet: async (ctx: restate.Context, name: string) => {
      // The result is recorded, so it is replayed from the journal after a crash.
      const greeting = await ctx.run("compose", () => `Hello, ${name}`);
      // The timer keeps running even if the service or the server is down.
      await ctx.sleep({ milliseconds: 500 });
      return `${greeting}!`;
    },
  },
});

restate.serve({ services: [greeter], port: Number(process.env.PORT ?? 9080) });
