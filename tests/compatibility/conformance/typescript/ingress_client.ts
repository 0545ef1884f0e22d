// Calls services with the TypeScript SDK's ingress client, and prints the results as JSON.
// INGRESS is its URL, PREFIX begins all service names, and KEY is the key of object and workflow.
import * as clients from "@restatedev/restate-sdk-clients";

const { INGRESS = "", PREFIX = "", KEY = "" } = process.env;
const headers = process.env.API_KEY ? { Authorization: `Bearer ${process.env.API_KEY}` } : undefined;
const ingress = clients.connect({ url: INGRESS, headers });

// Clients take their types from a service definition. This one has only a name, so they are `any`.
const definition = (service: string): any => ({ name: `${PREFIX}${service}` });
const basics: any = ingress.serviceClient(definition("Basics"));
const failing: any = ingress.serviceClient(definition("Failing"));
const store: any = ingress.objectClient(definition("Store"), KEY);
const storeSends: any = ingress.objectSendClient(definition("Store"), KEY);
const workflow: any = ingress.workflowClient(definition("Workflow"), KEY);

const greeting = await basics.greet("you");
const total = await store.add(2);
const options = clients.rpc.sendOpts<number>({ idempotencyKey: KEY, delay: 50 });
const firstSend = await storeSends.add(3, options);
const repeatedSend = await storeSends.add(3, options);
const totalAfterSend = await ingress.result(firstSend);
const submitted = await workflow.workflowSubmit("order");
const outputBeforeEnd = await workflow.workflowOutput();
await workflow.approve("yes");
const attachedResult = await workflow.workflowAttach();
const outputAfterEnd = await workflow.workflowOutput();
let errorStatus: unknown = null;
try {
  await failing.terminal_error({ code: 418, message: "teapot" });
} catch (error) {
  errorStatus = (error as { status?: number }).status ?? String(error);
}

const report = {
  greeting,
  total,
  firstSend: firstSend.status,
  repeatedSend: repeatedSend.status,
  totalAfterSend,
  submitted: submitted.status,
  isReadyBeforeEnd: outputBeforeEnd.ready,
  attachedResult,
  outputAfterEnd: outputAfterEnd.result,
  errorStatus,
};
process.stdout.write(JSON.stringify(report));
