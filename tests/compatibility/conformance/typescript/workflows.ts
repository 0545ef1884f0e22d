// A workflow whose run handler waits for a promise that other handlers complete.
import * as restate from "@restatedev/restate-sdk";
import type { WorkflowContext, WorkflowSharedContext } from "@restatedev/restate-sdk";
import { QUICK_RETRIES } from "./basics.ts";

export function services(prefix: string) {
  const workflow = restate.workflow({
    name: `${prefix}Workflow`,
    options: { inactivityTimeout: 50, retryPolicy: QUICK_RETRIES },
    handlers: {
      run: async (ctx: WorkflowContext, value: string) => {
        ctx.set("status", "waiting");
        let decision: string;
        try {
          decision = await ctx.promise<string>("decision");
        } catch (error) {
          if (!(error instanceof restate.TerminalError)) throw error;
          decision = `${error.code} ${error.message}`;
        }
        ctx.set("status", "done");
        return `${value} ${decision}`;
      },
      approve: (ctx: WorkflowSharedContext, decision: string) =>
        ctx.promise<string>("decision").resolve(decision),
      reject: (ctx: WorkflowSharedContext, reason: string) =>
        ctx.promise<string>("decision").reject(reason),
      peek: async (ctx: WorkflowSharedContext) =>
        (await ctx.promise<string>("decision").peek()) ?? null,
      wait: async (ctx: WorkflowSharedContext) => await ctx.promise<string>("decision"),
      status: (ctx: WorkflowSharedContext) => ctx.get<string>("status"),
    },
  });
  return [workflow];
}
