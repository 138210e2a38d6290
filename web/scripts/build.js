// Bundles the console into the assets that ztctl embeds. The output depends only on the sources and the lock file.
import fs from "node:fs";
import path from "node:path";
import zlib from "node:zlib";
import * as esbuild from "esbuild";
import { writeGenerated } from "./output.js";

const budgetBytes = 400_000;
const outdir = process.env.ZT_WEB_OUT ?? "../cmd/ztctl/internal/console/assets";

// The start page needs almost all of the code, so a single script loads faster than several.
const { outputFiles } = await esbuild.build({
  entryPoints: [{ in: "src/main.tsx", out: "app" }],
  outdir,
  bundle: true,
  format: "esm",
  minify: true,
  target: ["chrome116", "firefox124", "safari17.4"],
  loader: { ".woff2": "file" },
  assetNames: "[name]",
  legalComments: "none",
  write: false,
});

/** Returns the license of every package that is part of the bundle, including the packages inside other packages. */
function licenseNotices() {
  const { packages } = JSON.parse(fs.readFileSync("package-lock.json", "utf8"));
  const bundled = Object.keys(packages).filter((directory) => directory && !packages[directory].dev);
  const notices = bundled.sort().map((directory) => {
    const { name, version } = JSON.parse(fs.readFileSync(`${directory}/package.json`, "utf8"));
    const license = fs.readdirSync(directory).find((file) => /^licen[cs]e/i.test(file));
    if (!license) throw new Error(`${name} has no license file, so it cannot be bundled`);
    return `${name} ${version}\n\n${fs.readFileSync(`${directory}/${license}`, "utf8").trim()}\n`;
  });
  return ["The ztmesh console includes the following third-party software.\n", ...notices].join(
    `\n${"-".repeat(80)}\n\n`,
  );
}

const files = new Map([["licenses.txt", licenseNotices()]]);
for (const name of fs.readdirSync("public")) files.set(name, fs.readFileSync(`public/${name}`));
for (const file of outputFiles) files.set(path.basename(file.path), file.contents);
writeGenerated(outdir, files);

const size = [...files.values()].reduce((sum, contents) => sum + zlib.gzipSync(contents).length, 0);
const verdict = size <= budgetBytes ? "met" : "short";
console.log(`figure console-assets ${Math.ceil(size / 1000)} KB goal <= ${budgetBytes / 1000} ${verdict}`);
