// The service dependency graph, laid out with callers to the left of the services that they call.

import { h } from "./dom.js";

const [BOX, BOX_HEIGHT, GAP, MIN_SPACING] = [150, 40, 16, 90];
const SWEEPS = 6;

/** `edges`: {from, to, weight, class, title}. `node(name)`: {href, text, class}. */
export function graph(edges, node, width) {
  const names = [...new Set(edges.flatMap((each) => [each.from, each.to]))].sort();
  const callees = new Map(names.map((name) => [name, []]));
  for (const each of edges) if (each.from !== each.to) callees.get(each.from).push(each.to);
  const layers = layOut(names, callees);
  const between = Math.max(1, layers.length - 1);
  const spacing = Math.min(260, Math.max(MIN_SPACING, (width - layers.length * BOX) / between));
  const tallest = Math.max(...layers.map((each) => each.length));
  const height = tallest * (BOX_HEIGHT + GAP);
  const position = new Map();
  layers.forEach((layer, column) => {
    const top = (height - layer.length * (BOX_HEIGHT + GAP) + GAP) / 2;
    layer.forEach((name, at) =>
      position.set(name, { x: 1 + column * (BOX + spacing), y: top + at * (BOX_HEIGHT + GAP) }));
  });
  const maxWeight = Math.max(...edges.map((each) => each.weight), 1e-9);
  const full = layers.length * BOX + (layers.length - 1) * spacing + 2;
  return h("svg", { class: "graph", width: full, height, "aria-hidden": "true" },
    edges.map((each) => h("path", {
      key: `${each.from} ${each.to}`,
      class: `edge ${each.class}`,
      d: curve(position.get(each.from), position.get(each.to)),
      style: { "stroke-width": `${(1.3 + 5 * Math.sqrt(each.weight / maxWeight)).toFixed(1)}px` },
    }, h("title", {}, each.title))),
    names.map((name) => {
      const { x, y } = position.get(name);
      const info = node(name);
      // The table below provides the same links for keyboard users.
      const props = { href: info.href, tabindex: "-1", class: `node ${info.class}` };
      return h("a", { key: `${name} `, ...props },
        h("rect", { x, y, width: BOX, height: BOX_HEIGHT, rx: 9 }),
        h("text", { x: x + 12, y: y + 17 }, short(name)),
        h("text", { x: x + 12, y: y + 32, class: "more" }, info.text));
    }));
}

const short = (name) => (name.length > 19 ? `${name.slice(0, 18)}…` : name);

function curve(from, to) {
  const [x, y] = [from.x + BOX, from.y + BOX_HEIGHT / 2];
  const [right, end] = [to.x, to.y + BOX_HEIGHT / 2];
  if (right > x) {
    const middle = (x + right) / 2;
    return `M${x},${y}C${middle},${y} ${middle},${end} ${right},${end}`;
  }
  // Route a backward edge around the nodes.
  const low = Math.max(y, end) + BOX_HEIGHT;
  return `M${x},${y}C${x + 50},${low} ${right - 50},${low} ${right},${end}`;
}

/**
 * Assigns each node to a layer after all of its callers, then orders layers by neighbor position.
 */
function layOut(names, callees) {
  const depth = new Map();
  const visit = (name, at, above) => {
    if (above.has(name) || (depth.get(name) ?? -1) >= at) return; // a cycle, or already deeper
    depth.set(name, at);
    above.add(name);
    for (const next of callees.get(name)) visit(next, at + 1, above);
    above.delete(name);
  };
  const called = new Set([...callees.values()].flat());
  for (const name of names) if (!called.has(name)) visit(name, 0, new Set());
  for (const name of names) if (!depth.has(name)) visit(name, 0, new Set());
  const layers = [];
  for (const name of names) (layers[depth.get(name)] ??= []).push(name);
  const neighbors = new Map(names.map((name) => [name, [...callees.get(name)]]));
  for (const [name, next] of callees) for (const each of next) neighbors.get(each).push(name);
  for (let sweep = 0; sweep < SWEEPS; sweep += 1) {
    const row = new Map();
    for (const layer of layers) {
      layer.forEach((name, at) => row.set(name, (at + 0.5) / layer.length));
    }
    for (const layer of layers) {
      const middle = new Map(layer.map((name) => {
        const rows = neighbors.get(name).map((each) => row.get(each));
        return [name, rows.reduce((sum, each) => sum + each, 0) / (rows.length || 1)];
      }));
      layer.sort((a, b) => middle.get(a) - middle.get(b));
      layer.forEach((name, at) => row.set(name, (at + 0.5) / layer.length));
    }
  }
  return layers;
}
