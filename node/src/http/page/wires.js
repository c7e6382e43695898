// The lines between the boxes of the mesh. The style sheet places the boxes, and the lines follow them.

import { h, svg } from "./dom.js";

/**
 * Joins each box in `region` to the one whose id is its `data-from`. `data-route` is the class of the line, and
 * `data-flows` lists the directions in which bytes move on it.
 * @param {HTMLElement} region
 */
export function wired(region) {
  const layer = svg("svg", { class: "wires", "aria-hidden": "true" });
  const draw = () => {
    const { x, y, width, height } = layer.getBoundingClientRect();
    layer.setAttribute("viewBox", `${x} ${y} ${width} ${height}`);
    const paths = [...region.querySelectorAll("div")].flatMap(wire);
    // Lines overlap near their start, and none may cover a flow.
    layer.replaceChildren(...paths.sort((a, b) => Number(a.matches(".flow")) - Number(b.matches(".flow"))));
    // With a common start, the dots do not jump when they are drawn again.
    for (const animation of layer.getAnimations({ subtree: true })) animation.startTime = 0;
  };
  new ResizeObserver(draw).observe(region);
  new MutationObserver(draw).observe(region, { childList: true });
  return h("div", { class: "wired" }, layer, region);
}

/** @param {HTMLElement} box */
function wire(box) {
  const { from, route = "", flows } = box.dataset;
  const origin = from && document.getElementById(from);
  if (!origin) return [];
  const d = curve(origin.getBoundingClientRect(), box.getBoundingClientRect());
  const moving = flows ? flows.split(" ").map((direction) => `flow ${direction}`) : [];
  return [route, ...moving].map((kind) => svg("path", { d, class: kind }));
}

/** An S to a box at the side, an L to one below. @param {DOMRect} from @param {DOMRect} to */
function curve(from, to) {
  if (to.left < from.right && from.left < to.right) return `M${from.left + 14} ${from.bottom} V${to.top + 12} q0 10 10 10 H${to.left}`;
  const [start, end] = to.left < from.left ? [from.left, to.right] : [from.right, to.left];
  const [centre, endY] = [from, to].map(({ top, height }) => top + height / 2);
  const startY = centre + (Math.tanh((endY - centre) / 200) * from.height) / 3;
  const middle = (start + end) / 2;
  return `M${start} ${startY} C${middle} ${startY} ${middle} ${endY} ${end} ${endY}`;
}
