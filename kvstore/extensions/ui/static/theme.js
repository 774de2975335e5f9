// The color theme: the user's choice, or the system preference by default.

const ORDER = ["system", "light", "dark"];
const dark = matchMedia("(prefers-color-scheme: dark)");

export function theme() {
  try {
    return localStorage.getItem("kvstore-theme") ?? "system";
  } catch {
    return "system"; // local storage is unavailable
  }
}

export function nextTheme() {
  const next = ORDER[(ORDER.indexOf(theme()) + 1) % ORDER.length];
  try {
    localStorage.setItem("kvstore-theme", next);
  } catch {
    return;
  }
  apply();
}

function apply() {
  const chosen = theme();
  const isDark = chosen === "dark" || (chosen === "system" && dark.matches);
  document.documentElement.dataset.theme = isDark ? "dark" : "light";
}

dark.addEventListener("change", apply);
apply();
