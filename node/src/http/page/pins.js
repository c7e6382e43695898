// Setting and removing the pins of a path. A pin may have other revisions and a published URL, which change with it.

import { call } from "./api.js";
import { ask, bullets, card, conclude, dangerous, field, form, h, note, table } from "./dom.js";

/** The newest comes first. @param {string} cache @param {string} pin */
const revisions = async (cache, pin) => (await call("GET caches/*/pins", [cache])).filter(({ name }) => name === pin);

/** @param {string} cache @param {string} pin */
const pinUrl = (cache, pin) => new URL(`${cache}/pins/${pin}`, location.href).href;

/** @param {string} cache @param {string[]} pins @param {() => Promise<void>} reload */
export function pinTable(cache, pins, reload) {
  /** @param {string} pin */
  const effects = async (pin) => {
    const all = await revisions(cache, pin);
    if (all.length === 0) throw new Error("this pin is gone already");
    return [
      h("p", {}, "The whole pin goes, and no longer protects these paths and their closures:"),
      bullets(all.map(({ path }, at) => (at === 0 && all.length > 1 ? `${path} (current)` : path))),
      all[0].published && h("p", {}, `Its published URL stops working: ${pinUrl(cache, pin)}`),
    ];
  };
  /** @param {string} pin */
  const unpin = async (pin) => {
    conclude(`Removed the pin ${pin}`, await call("DELETE caches/*/pins/*", [cache, pin]));
    await reload();
  };
  return card("Pins", table(pins.map((pin) => ({ Pin: pin, Action: dangerous("Unpin", pin, () => effects(pin), () => unpin(pin)) })), ""));
}

/** @param {string} cache @param {string} path @param {string} proposal @param {() => Promise<void>} reload */
export function pinForm(cache, path, proposal, reload) {
  const name = h("input", { required: "", value: proposal });
  const submit = async () => {
    const pin = name.value.trim();
    // A browser would resolve these in the URL, so the node could not say why it refuses them.
    if (/^\.{0,2}$/.test(pin)) throw new Error("a pin needs a name that does not begin with a dot");
    const set = async () => {
      conclude(`Pinned ${path} as ${pin}`, await call("PUT caches/*/pins/*", [cache, pin], { path }));
      await reload();
    };
    const effects = async () => {
      const all = await revisions(cache, pin);
      if (all.length === 0) return [h("p", {}, "No pin has this name any more.")];
      const dropped = all.map(({ path }) => path).filter((other) => other !== path).slice(all[0].keep - 1);
      return [
        h("p", {}, `A pin of this name exists, and names ${all[0].path}.`),
        all[0].published && h("p", {}, `Its published URL will name this path instead: ${pinUrl(cache, pin)}`),
        dropped.length > 0 && h("p", {}, "It will no longer protect these paths and their closures:"),
        bullets(dropped),
      ];
    };
    return (await revisions(cache, pin)).length === 0 ? set() : ask("Move", `the pin ${pin}`, effects, set);
  };
  return card("Pins", note("A pin protects this path and its closure from removal."), form([field("Name of the pin", name)], "Pin", submit));
}
