// Services that combine futures. Both have the same handlers. `SuspendingFutures` has a short
// inactivity timeout, so that its invocations suspend while they wait.
import * as restate from "@restatedev/restate-sdk";
import type { Context, RestatePromise } from "@restatedev/restate-sdk";
import { type Json, QUICK_RETRIES } from "./basics.ts";

// A call that returns `value` or fails with `code` after `ms`.
type Settled = { ms: number; value?: Json; code?: number };

export function services(prefix: string) {
  return [
    restate.service({
      name: `${prefix}Futures`,
      options: { retryPolicy: QUICK_RETRIES },
      handlers: handlers(`${prefix}Futures`),
    }),
    restate.service({
      name: `${prefix}SuspendingFutures`,
      options: { inactivityTimeout: 50, retryPolicy: QUICK_RETRIES },
      handlers: handlers(`${prefix}SuspendingFutures`),
    }),
  ];
}

async function outcome(future: PromiseLike<Json>): Promise<Json> {
  try {
    return { value: await future };
  } catch (error) {
    if (error instanceof restate.TimeoutError) return "timeout";
    if (!(error instanceof restate.TerminalError)) throw error;
    return { code: error.code, message: error.message };
  }
}

function handlers(service: string) {
  const call = (ctx: Context, parameter: Settled): RestatePromise<Json> =>
    ctx.genericCall<Settled, Json>({
      service,
      method: "settle",
      parameter,
      inputSerde: restate.serde.json,
      outputSerde: restate.serde.json,
    });
  const calls = (ctx: Context, args: Settled[]) => args.map((arg) => call(ctx, arg));
  return {
    settle: async (ctx: Context, arg: Settled) => {
      await ctx.sleep(arg.ms);
      if (arg.code) throw new restate.TerminalError("settled", { errorCode: arg.code });
      return arg.value ?? null;
    },
    all: (ctx: Context, args: Settled[]) => outcome(restate.RestatePromise.all(calls(ctx, args))),
    race: (ctx: Context, args: Settled[]) => outcome(restate.RestatePromise.race(calls(ctx, args))),
    any: async (ctx: Context, args: Settled[]) => {
      try {
        return { value: await restate.RestatePromise.any(calls(ctx, args)) };
      } catch (error) {
        if (!(error instanceof AggregateError)) throw error;
        return error.errors.map((each) => each.code);
      }
    },
    with_timeout: (ctx: Context, arg: { timeout_ms: number; call: Settled }) =>
      outcome(call(ctx, arg.call).orTimeout(arg.timeout_ms)),
    as_completed: async (ctx: Context, args: Settled[]) => {
      const pending = new Map(calls(ctx, args).map((future, index) => [index, future]));
      const order: number[] = [];
      while (pending.size > 0) {
        const futures = [...pending].map(([index, future]) => future.map(() => index));
        const index = await restate.RestatePromise.race(futures);
        order.push(index);
        pending.delete(index);
      }
      return order;
    },
    all_or_first: async (ctx: Context, args: Settled[]) => {
      const [first, ...others] = calls(ctx, args);
      const all = restate.RestatePromise.all(others);
      return await outcome(restate.RestatePromise.race<RestatePromise<Json>[]>([all, first]));
    },
  };
}
