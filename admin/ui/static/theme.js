// Applies the theme before the first paint. This is a classic script because modules are deferred.
try {
  const { theme, density } = JSON.parse(localStorage.getItem("perdure") || "{}");
  if (theme) document.documentElement.dataset.theme = theme;
  if (density) document.documentElement.dataset.density = density;
} catch {
  // If storage is unavailable, use the system theme.
}
