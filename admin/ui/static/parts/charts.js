// Line and bar charts. Pages also show the same data as a table or as text.

import { grouped } from "../lib/sizes.js";
import { html } from "./html.js";

const WIDTH = 600;

/**
 * A line chart of evenly spaced values, with gaps for nulls.
 * @param {{ values: (number | null)[], label: string, height?: number, max?: number }} props
 */
export function Line({ values, label, height = 40, max }) {
  const top = max ?? Math.max(...values.map((each) => each ?? 0), 1);
  const step = values.length > 1 ? WIDTH / (values.length - 1) : 0;
  let path = "";
  let isOpen = false;
  values.forEach((value, index) => {
    if (value !== null) path += `${isOpen ? "L" : "M"}${(index * step).toFixed(1)} ${(height - 2 - (value / top) * (height - 4)).toFixed(1)}`;
    isOpen = value !== null;
  });
  return html`<svg class="chart" role="img" aria-label=${label} viewBox=${`0 0 ${WIDTH} ${height}`} preserveAspectRatio="none">
    <path d=${path} vector-effect="non-scaling-stroke" />
  </svg>`;
}

/** @param {{ points: { label: string, value: number }[] }} props */
export function Bars({ points }) {
  const top = Math.max(...points.map(({ value }) => Math.abs(value)), 1);
  return html`<dl class="bar-chart">${points.map(({ label, value }) => html`<div>
    <dt>${label || "“”"}</dt><dd><span style=${{ width: `${(Math.abs(value) / top) * 100}%` }}></span>${grouped(value)}</dd>
  </div>`)}</dl>`;
}
