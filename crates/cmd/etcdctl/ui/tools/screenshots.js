// Takes the screenshots in docs/, of three members under a real kube-apiserver. It reads
// OXETCD_PROGRAMS and OXETCD_SERVICES as the tests do. Use a release build on an idle machine.
import { setTimeout as sleep } from "node:timers/promises";
import * as harness from "../test/harness.js";

const { PROGRAMS, ROOT } = harness;
/** Time for which the charts collect samples, in milliseconds. */
const WARM_UP_MS = 60_000;

const flags = [`--backup-url=file://${harness.dir}/backup`];
const cluster = await harness.startCluster([PROGRAMS, PROGRAMS, PROGRAMS], { flags });
const kubectl = await harness.startKubernetes(cluster);

kubectl("create deployment web --image=nginx:1.28 --replicas=3");
kubectl("scale deployment web --replicas=5");
kubectl("set image deployment web nginx=nginx:1.29");

const { url } = await harness.startConsole(cluster);
const { page, see, openKey } = await harness.openPage(url);

for (const end = Date.now() + WARM_UP_MS; Date.now() < end; await sleep(200)) {
  kubectl(`create configmap settings-${Date.now()} --from-literal=mode=production`);
}
await page.screenshot({ path: `${ROOT}docs/console.png` });

await openKey("/registry/deployments/default/web");
await page.getByText("History", { exact: true }).click();
await see("nginx:1.28");
await page.screenshot({ path: `${ROOT}docs/console-keys.png` });

await harness.browser.close();
process.exit();
