// Services whose handlers call, attach to and cancel other invocations.
import * as restate from "@restatedev/restate-sdk";
import type { Context } from "@restatedev/restate-sdk";
import { type Failure, type Json, QUICK_RETRIES } from "./basics.ts";
import type { Ledger } from "./ledger.ts";

type Options = {
  key?: string;
  idempotencyKey?: string;
  headers?: Record<string, string>;
  scope?: string;
  limitKey?: string;
};

export function services(prefix: string, ledger: Ledger) {
  return [
    restate.service({
      name: `${prefix}Calls`,
      options: { retryPolicy: QUICK_RETRIES },
      handlers: { ...calls(prefix), ...sends(prefix), ...invocationIds() },
    }),
    cancellation(prefix, ledger),
  ];
}

function call(ctx: Context, service: string, method: string, parameter: Json, options?: Options) {
  return ctx.genericCall<Json, Json>({
    service,
    method,
    parameter,
    inputSerde: restate.serde.json,
    outputSerde: restate.serde.json,
    ...options,
  });
}

function calls(prefix: string) {
  return {
    call_service: (ctx: Context, name: string) => call(ctx, `${prefix}Basics`, "greet", name),
    call_object: (ctx: Context, arg: { key: string; amount: number }) =>
      call(ctx, `${prefix}Store`, "add", arg.amount, { key: arg.key }),
    call_in_scope: (
      ctx: Context,
      arg: { key: string; amount: number; scope: string; limit_key: string },
    ) => {
      const options = { key: arg.key, scope: arg.scope, limitKey: arg.limit_key };
      return call(ctx, `${prefix}Store`, "add", arg.amount, options);
    },
    call_failing: async (ctx: Context, failure: Failure) => {
      try {
        await call(ctx, `${prefix}Failing`, "terminal_error", failure);
      } catch (error) {
        if (!(error instanceof restate.TerminalError)) throw error;
        return { code: error.code, message: error.message };
      }
      return {};
    },
    call_twice: async (ctx: Context, arg: { key: string; idempotency_key: string }) => {
      const results: Json[] = [];
      for (const value of ["first", "second"]) {
        const options = { idempotencyKey: arg.idempotency_key };
        const body = { key: arg.key, value };
        results.push(await call(ctx, `${prefix}Steps`, "once", body, options));
      }
      return results;
    },
    fan_out: async (ctx: Context, arg: { key: string; count: number }) => {
      const pending = Array.from({ length: arg.count }, (_, index) =>
        call(ctx, `${prefix}Store`, "add", 1, { key: `${arg.key}-${index}` }),
      );
      const totals = await restate.RestatePromise.all(pending);
      return totals.reduce((sum: number, total) => sum + Number(total), 0);
    },
    call_with_headers: (ctx: Context, headers: Record<string, string>) =>
      ctx.genericCall<Uint8Array, Json>({
        service: `${prefix}Basics`,
        method: "headers",
        parameter: new Uint8Array(),
        headers,
        outputSerde: restate.serde.json,
      }),
  };
}

function sends(prefix: string) {
  return {
    send: (ctx: Context, arg: { key: string; amount: number; delay_ms: number }) =>
      ctx.genericSend<number>({
        service: `${prefix}Store`,
        method: "add",
        parameter: arg.amount,
        key: arg.key,
        delay: arg.delay_ms,
        inputSerde: restate.serde.json,
      }).invocationId,
    send_in_order: async (ctx: Context, arg: { key: string; count: number }) => {
      for (let index = 0; index < arg.count; index++) {
        ctx.genericSend<string>({
          service: `${prefix}Queue`,
          method: "process",
          parameter: String(index).padStart(3, "0"),
          key: arg.key,
          inputSerde: restate.serde.json,
        });
      }
    },
    call_workflow: async (ctx: Context, arg: { key: string; value: string }) => {
      try {
        return { value: await call(ctx, `${prefix}Workflow`, "run", arg.value, { key: arg.key }) };
      } catch (error) {
        if (!(error instanceof restate.TerminalError)) throw error;
        return { code: error.code };
      }
    },
  };
}

function invocationIds() {
  return {
    attach: async (ctx: Context, id: string) => {
      try {
        return { value: await ctx.attach<Json>(restate.InvocationIdParser.fromString(id)) };
      } catch (error) {
        if (!(error instanceof restate.TerminalError)) throw error;
        return { code: error.code };
      }
    },
    cancel: async (ctx: Context, id: string) =>
      ctx.cancel(restate.InvocationIdParser.fromString(id)),
  };
}

function cancellation(prefix: string, ledger: Ledger) {
  return restate.service({
    name: `${prefix}Cancellation`,
    options: { inactivityTimeout: 50, retryPolicy: QUICK_RETRIES },
    handlers: {
      callee: async (ctx: Context, key: string) => {
        const { id, promise } = ctx.awakeable<string>();
        ledger.add(`${key} callee`, `${ctx.request().id} ${id}`);
        try {
          return await promise;
        } catch (error) {
          if (error instanceof restate.TerminalError) {
            ledger.add(`${key} callee failed`, String(error.code));
          }
          throw error;
        }
      },
      caller: async (ctx: Context, key: string) => {
        try {
          return await call(ctx, `${prefix}Cancellation`, "callee", key);
        } catch (error) {
          if (error instanceof restate.TerminalError) {
            ledger.add(`${key} caller failed`, String(error.code));
          }
          throw error;
        }
      },
      catch_cancellation: async (ctx: Context, key: string) => {
        const first = ctx.awakeable<string>();
        ledger.add(key, first.id);
        try {
          return await first.promise;
        } catch (error) {
          if (!(error instanceof restate.TerminalError)) throw error;
          const second = ctx.awakeable<string>();
          ledger.add(key, second.id);
          return `${error.code} ${await second.promise}`;
        }
      },
    },
  });
}
