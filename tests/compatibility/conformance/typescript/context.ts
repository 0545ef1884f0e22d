// Services that use functions and options of the context that the other services leave out.
import * as restate from "@restatedev/restate-sdk";
import type { Context, ObjectContext } from "@restatedev/restate-sdk";
import { type Failure, type Json, QUICK_RETRIES } from "./basics.ts";
import type { Ledger } from "./ledger.ts";

type Hanging = { hang: (ctx: Context, key: string) => Promise<string> };
type Greeting = { greet: (ctx: Context, name: string) => Promise<string> };
type Store = { add: (ctx: ObjectContext, amount: number) => Promise<number> };
type Failing = { terminal_error: (ctx: Context, failure: Failure) => Promise<void> };

export function services(prefix: string, ledger: Ledger) {
  return [
    restate.service({
      name: `${prefix}Context`,
      options: { retryPolicy: QUICK_RETRIES },
      handlers: {
        ...requests(),
        ...typedClients(prefix, ledger),
        ...steps(ledger),
        ...signals(ledger),
      },
    }),
  ];
}

async function outcome(future: PromiseLike<unknown>): Promise<Json> {
  try {
    return { value: ((await future) ?? null) as Json };
  } catch (error) {
    if (!(error instanceof restate.TerminalError)) throw error;
    return { code: error.code, message: error.message };
  }
}

function requests() {
  return {
    request: async (ctx: Context, value: string) => {
      const { id, body, headers } = ctx.request();
      return [id, new TextDecoder().decode(body), headers.get("x-custom") ?? "", value];
    },
    clock: async (ctx: Context) => {
      const first = await ctx.date.now();
      await ctx.sleep({ milliseconds: 20 }, "named sleep");
      await ctx.sleep(0);
      return (await ctx.date.now()) - first >= 20;
    },
  };
}

function typedClients(prefix: string, ledger: Ledger) {
  const self = { name: `${prefix}Context` } as restate.ServiceDefinition<string, Hanging>;
  const basics = { name: `${prefix}Basics` } as restate.ServiceDefinition<string, Greeting>;
  const failing = { name: `${prefix}Failing` } as restate.ServiceDefinition<string, Failing>;
  const store = { name: `${prefix}Store` } as restate.VirtualObjectDefinition<string, Store>;
  return {
    hang: async (ctx: Context, key: string) => {
      ledger.add(key);
      await ctx.sleep({ hours: 1 });
      return "woke up";
    },
    typed_calls: async (ctx: Context, key: string) => {
      const greeting = await ctx.serviceClient(basics).greet("you");
      const options = restate.rpc.opts<number, number>({ idempotencyKey: key, name: "addition" });
      const first = await ctx.objectClient(store, key).add(2, options);
      const repeated = await ctx.objectClient(store, key).add(3, options);
      return [greeting, first, repeated];
    },
    typed_sends: async (ctx: Context, key: string) => {
      const options = restate.rpc.sendOpts<number>({ idempotencyKey: key, delay: 20 });
      const first = await ctx.objectSendClient(store, key).add(2, options).invocationId;
      const repeated = await ctx.objectSendClient(store, key).add(3, options).invocationId;
      return [first === repeated, await ctx.attach<number>(first)];
    },
    cancel_call: async (ctx: Context, key: string) => {
      const call = ctx.serviceClient(self).hang(key);
      ctx.cancel(await call.invocationId);
      return ((await outcome(call)) as { code: number }).code;
    },
    cancel_send: async (ctx: Context, key: string) => {
      const id = await ctx.serviceSendClient(self).hang(key).invocationId;
      ctx.invocation(id).cancel();
      return ((await outcome(ctx.invocation(id).attach())) as { code: number }).code;
    },
    attach_failed: async (ctx: Context, failure: Failure) => {
      const id = await ctx.serviceSendClient(failing).terminal_error(failure).invocationId;
      return await outcome(ctx.attach(id));
    },
  };
}

function steps(ledger: Ledger) {
  return {
    empty_results: async (ctx: Context) => {
      const nothing = await ctx.run("nothing", () => {});
      const later = await ctx.run(async () => null);
      const { id, promise } = ctx.awakeable<string>();
      ctx.resolveAwakeable(id);
      return [nothing ?? null, later, (await promise) ?? null];
    },
    bytes: async (ctx: Context, length: number) => {
      const serde = restate.serde.binary;
      const value = await ctx.run("bytes", () => new Uint8Array(length).fill(255), { serde });
      const { id, promise } = ctx.awakeable(serde);
      ctx.resolveAwakeable(id, value, serde);
      return [value.length, (await promise)[length - 1] ?? null];
    },
    limited_duration: async (ctx: Context, key: string) => {
      const options = { maxRetryDuration: 100, initialRetryInterval: 30, retryIntervalFactor: 1 };
      const step = () => {
        ledger.add(key);
        throw new Error("never works");
      };
      const result = (await outcome(ctx.run("limited", step, options))) as { code: number };
      return [result.code, ledger.count(key) > 1];
    },
    retry_after: async (ctx: Context, key: string) => {
      if (ledger.add(key, String(Date.now())) === 1) {
        throw new restate.RetryableError("later", { retryAfter: { milliseconds: 300 } });
      }
    },
    outlast_abort: restate.handlers.handler(
      { inactivityTimeout: 50, abortTimeout: 200 },
      async (ctx: Context, key: string) => {
        const attempt = ledger.add(key);
        if (attempt === 1) await new Promise((resolve) => setTimeout(resolve, 1000));
        return attempt;
      },
    ),
    clean_up: async (ctx: Context, key: string) => {
      try {
        ledger.add(key, ctx.request().id);
        await ctx.sleep({ hours: 1 });
      } catch (error) {
        await ctx.run("clean up", () => ledger.add(`${key} cleaned up`));
        throw error;
      }
    },
  };
}

function signals(ledger: Ledger) {
  return {
    resolve_twice: async (ctx: Context) => {
      const { id, promise } = ctx.awakeable<string>();
      ctx.resolveAwakeable(id, "first");
      ctx.resolveAwakeable(id, "second");
      ctx.rejectAwakeable(id, "third");
      return await promise;
    },
    reject_with_code: async (ctx: Context) => {
      const { id, promise } = ctx.awakeable<string>();
      ctx.rejectAwakeable(id, new restate.TerminalError("no", { errorCode: 418 }));
      return await outcome(promise);
    },
    signal_self: async (ctx: Context, values: string[]) => {
      const self = ctx.invocation(ctx.request().id);
      for (const value of values) self.signal<string>("mine").resolve(value);
      const received: string[] = [];
      for (const _ of values) received.push(await ctx.signal<string>("mine"));
      return received;
    },
  };
}
