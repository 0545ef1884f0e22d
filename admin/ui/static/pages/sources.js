// The sources page: Kafka and PostgreSQL outbox subscriptions, their progress and any blockers.

import { useState } from "../vendor/libraries.js";
import { visible } from "../lib/json-text.js";
import { counted, grouped } from "../lib/sizes.js";
import { path, send, useData } from "../parts/api.js";
import { Empty, Heading, Missing, NotShown } from "../parts/basics.js";
import { Filter, filtered, Long, NoMatch } from "../parts/filter.js";
import { Act, Field, FormDialog } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { may } from "../parts/session.js";

const OUTBOX = "perdure_outbox";
const ALL_HANDLERS = "service://*/*";

/** A Kafka cluster or a database. @typedef {{ scheme: "kafka" | "postgres", name: string, where: string, target: string }} System */

/** @param {any[]} clusters @param {any[]} databases @returns {System[]} */
const systemsOf = (clusters, databases) => [
  ...clusters.map(({ name, properties: of }) => /** @type {System} */ ({ scheme: "kafka", name, where: of["bootstrap.servers"] ?? of["metadata.broker.list"], target: path`kafka-clusters/${name}` })),
  ...databases.map(({ name, properties: of }) => /** @type {System} */ ({ scheme: "postgres", name, where: [of.host ?? of.hostaddr, of.dbname].filter(Boolean).join("/"), target: path`perdure/databases/${name}` })),
];

export default function Sources() {
  const data = useData("perdure/sources", { every: 5_000 });
  const clusters = useData("kafka-clusters", { every: 15_000 });
  const databases = useData("perdure/databases", { every: 15_000 });
  const [edited, edit] = useState(/** @type {"cluster" | "database" | "subscription" | null} */ (null));
  const late = [data, clusters, databases].find((each) => !each.value);
  if (late) return html`<${Heading} title="Sources">Sources<//><${Missing} data=${late} what="sources" />`;
  const systems = systemsOf(clusters.value.clusters, databases.value.databases);
  const all = data.value.subscriptions.toSorted((/** @type {any} */ one, /** @type {any} */ other) => one.source.localeCompare(other.source, undefined, { numeric: true }));
  const found = filtered(all, (/** @type {any} */ each) => [each.id, each.source, each.sink]);
  const shown = filtered(systems, (each) => [each.name, each.where]);
  const canChange = may("cluster");
  const reload = () => [data, clusters, databases].forEach((each) => each.reload());

  return html`
    <${Heading} title="Sources">Sources<//>
    <${Filter} count=${Math.max(all.length, systems.length)} what="Topic, table, handler" />
    <section aria-labelledby="subscriptions">
      <header class="section-head"><h2 id="subscriptions">Subscriptions</h2><span class="space"></span>
        ${canChange && systems.length > 0 && html`<button type="button" onClick=${() => edit("subscription")}>New subscription</button>`}</header>
      <${NotShown} of=${data.value.missing} what="parts" />
      ${all.length === 0 && html`<${Empty} of="subscriptions" title="No subscriptions yet."><p>A subscription calls a handler once for each record in a Kafka topic or each row in a PostgreSQL outbox, in order.</p><//>`}
      ${all.length > 0 && found.length === 0 && html`<${NoMatch} />`}
      ${found.length > 0 && html`<${Long} rows=${found}>${(/** @type {any[]} */ drawn) => html`<table class="rows stacked" aria-label="Subscriptions">
        <thead><tr><th>Source and handler</th><th class="wide">Progress</th><th class="wide">Blocked by</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
        <tbody>${drawn.map((/** @type {any} */ each) => html`<${Subscription} key=${each.id} of=${each} canChange=${canChange} onDone=${data.reload} />`)}</tbody>
      </table>`}<//>`}
    </section>
    <section aria-labelledby="systems">
      <header class="section-head"><h2 id="systems">Kafka clusters and databases</h2><span class="space"></span>
        ${canChange && html`<button type="button" onClick=${() => edit("cluster")}>New Kafka cluster</button>
          <button type="button" onClick=${() => edit("database")}>New database</button>`}</header>
      ${systems.length === 0 && html`<${Empty} of="Kafka clusters or databases" title="No Kafka clusters or databases yet."><p>Add a Kafka cluster or a PostgreSQL database to subscribe to it.</p><//>`}
      ${systems.length > 0 && shown.length === 0 && html`<${NoMatch} />`}
      ${shown.length > 0 && html`<${Long} rows=${shown}>${(/** @type {any[]} */ drawn) => html`<table class="rows stacked" aria-label="Kafka clusters and databases">
        <thead><tr><th>Name</th><th class="wide">Address</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
        <tbody>${drawn.map((each) => html`<tr key=${each.target}>
          <td class="message-cell"><strong>${each.name}</strong> <span class="muted">${each.scheme === "kafka" ? "Kafka" : "PostgreSQL"}</span></td>
          <td class="wide message-cell">${each.where}</td>
          <td class="end">${canChange && html`<span class="inline"><${Act} title="Remove" look="in-row" method="DELETE" target=${each.target} onDone=${reload}
            question=${`You can only remove ${each.name} if it has no subscriptions.`} /></span>`}</td>
        </tr>`)}</tbody>
      </table>`}<//>`}
    </section>
    ${edited === "cluster" && html`<${ClusterForm} onClose=${() => edit(null)} onDone=${reload} />`}
    ${edited === "database" && html`<${DatabaseForm} onClose=${() => edit(null)} onDone=${reload} />`}
    ${edited === "subscription" && html`<${SubscriptionForm} systems=${systems} onClose=${() => edit(null)} onDone=${reload} />`}
  `;
}

/** @param {{ of: any, canChange: boolean, onDone: () => void }} props */
function Subscription({ of, canChange, onDone }) {
  const target = path`perdure/subscriptions/${of.id}`;
  const isTable = of.source.startsWith("postgres:"); // An outbox table has a single partition.
  const reasons = of.problem ? [of.problem] : of.waiting.map((/** @type {any} */ { part, waits_for }) => (isTable ? waits_for : `${part}: ${waits_for}`));
  const isHeld = of.is_paused || (of.waiting.length > 0 && of.sink !== ALL_HANDLERS);
  return html`<tr>
    <td class="message-cell name-cell"><strong>${of.source.replace(/^\w+:\/\//, "")}</strong><p class="muted">${of.sink === ALL_HANDLERS ? "All handlers" : of.sink.replace("service://", "")}</p>${reasons[0] && html`<p class="narrow">${reasons[0]}</p>`}
      ${of.parked_part !== undefined && may("payloads") && html`<${OldestParked} key=${`${of.parked} ${of.parked_at}`} of=${of} />`}</td>
    <td class="wide">${counted(of.records, "record")}<p class="muted">${of.lag !== undefined && `${grouped(of.lag)} behind`}</p>${of.parked > 0 && html`<p class="muted">${grouped(of.parked)} parked</p>`}</td>
    <td class="wide message-cell">${reasons.map((/** @type {string} */ each) => html`<p>${each}</p>`)}</td>
    <td class="end">${canChange && html`<span class="inline">
      ${of.parked_part !== undefined && html`<${Act} title="Retry parked" look="in-row" target=${path`perdure/subscriptions/${of.id}/parts/${of.parked_part}/parked/retry`} onDone=${onDone} />`}
      <${Act} title="Pause" look="in-row" applies=${!isHeld} target=${`${target}/pause`} onDone=${onDone} />
      <${Act} title="Resume" look="in-row" applies=${isHeld} target=${`${target}/resume`} onDone=${onDone} />
      <${Act} title="Remove" look="in-row" method="DELETE" target=${path`subscriptions/${of.id}`} onDone=${onDone}
        question=${`The subscription from ${of.source} to ${of.sink === ALL_HANDLERS ? "all handlers" : of.sink} will lose its read position and parked records.`} />
    </span>`}</td>
  </tr>`;
}

/**
 * Why a subscription's oldest parked record was parked. The reason can quote the record, so it comes
 * from the route that requires the `read` permission.
 * @param {{ of: any }} props
 */
function OldestParked({ of }) {
  const oldest = useData(path`perdure/subscriptions/${of.id}/parts/${of.parked_part}/parked`, { every: 0 }).value?.records[0];
  return oldest && html`<p>Oldest parked record: ${visible(oldest.reason)}</p>`;
}

/** Parses `name=value` lines into an object. @param {string} text */
function settings(text) {
  const pairs = text.split("\n").map((line) => line.trim()).filter(Boolean).map((line) => {
    const at = line.indexOf("=");
    if (at < 1) throw new Error(`${line}: expected name=value`);
    return [line.slice(0, at).trim(), line.slice(at + 1).trim()];
  });
  return Object.fromEntries(pairs);
}

/** @param {{ onClose: () => void, onDone: () => void }} props */
function ClusterForm({ onClose, onDone }) {
  const [name, setName] = useState("");
  const [brokers, setBrokers] = useState("");
  const [others, setOthers] = useState("");
  const save = async () => send("POST", "kafka-clusters", { name, properties: { "bootstrap.servers": brokers, ...settings(others) } }).then(onDone);
  return html`<${FormDialog} title="New cluster" button="Save" onSubmit=${save} onClose=${onClose}>
    <${Field} title="Name" value=${name} set=${setName} required autofocus />
    <${Field} title="Brokers" value=${brokers} set=${setBrokers} required placeholder="kafka-1:9092, kafka-2:9092" />
    <${Field} title="Other properties" value=${others} set=${setOthers} rows=${4} placeholder="sasl.password=env:KAFKA_PASSWORD" />
  <//>`;
}

/** @param {{ onClose: () => void, onDone: () => void }} props */
function DatabaseForm({ onClose, onDone }) {
  const [name, setName] = useState("");
  const [properties, setProperties] = useState("");
  const save = async () => send("PUT", path`perdure/databases/${name}?if_absent=true`, { properties: settings(properties) }).then(onDone);
  return html`<${FormDialog} title="New PostgreSQL database" button="Save" onSubmit=${save} onClose=${onClose}>
    <${Field} title="Name" value=${name} set=${setName} required autofocus />
    <${Field} title="Address" value=${properties} set=${setProperties} rows=${4} required placeholder=${"host=db\ndbname=shop\nuser=perdure\npassword=env:PGPASSWORD"} />
  <//>`;
}

/** @param {{ systems: System[], onClose: () => void, onDone: () => void }} props */
function SubscriptionForm({ systems, onClose, onDone }) {
  const names = systems.map(({ scheme, name }) => `${scheme}://${name}`);
  const [system, setSystem] = useState(names[0]);
  const [topic, setTopic] = useState("");
  const [handler, setHandler] = useState("");
  const [options, setOptions] = useState("");
  const isTable = system.startsWith("postgres:");
  const save = async () => send("POST", "subscriptions", { source: `${system}/${topic || OUTBOX}`, sink: `service://${handler}`, options: settings(options) }).then(onDone);
  return html`<${FormDialog} title="New subscription" button="Save" onSubmit=${save} onClose=${onClose}>
    <${Field} title="Source" value=${system} set=${setSystem} options=${names} />
    <${Field} title=${isTable ? "Table" : "Topic"} value=${topic} set=${setTopic} required=${!isTable} autofocus placeholder=${isTable ? OUTBOX : ""} />
    <${Field} title="Target" value=${handler} set=${setHandler} required placeholder=${isTable ? "Service/handler, or */* for all" : "Service/handler"} />
    <${Field} title="Options" value=${options} set=${setOptions} rows=${3} placeholder=${isTable ? "perdure.on.poison=pause" : "auto.offset.reset=earliest"} />
  <//>`;
}
