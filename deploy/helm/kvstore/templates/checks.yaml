{{- /* Rejects combinations of values that the schema cannot explain, and unsafe upgrades. Renders nothing. */}}
{{- $name := include "kvstore.name" . }}
{{- $backup := .Values.backup }}
{{- $agent := .Values.agent }}
{{- $tls := .Values.tls }}

{{- if and (hasKey .Values "enabled") (not .Values.enabled) }}
{{- fail (printf "enabled=false has no effect: add `condition: %s.enabled` to the parent chart's dependency" .Chart.Name) }}
{{- end }}

{{- if or (gt (len $name) 52) (not (regexMatch "^[a-z][-a-z0-9]*$" $name)) }}
{{- fail (printf "cannot name resources %q: use a release name without dots that starts with a letter and is short enough for this name to have at most 52 characters" $name) }}
{{- end }}

{{- if eq (include "kvstore.tlsSecret" (list . "peer")) (include "kvstore.tlsSecret" (list . "client")) }}
{{- fail "tls.peer.secretName and tls.client.secretName are the same: any certificate from the peer CA grants full access, so use separate CAs" }}
{{- end }}
{{- if and $tls.client.requireCertificates (not $tls.client.secretName) }}
{{- fail "tls.client.requireCertificates needs tls.client.secretName: the generated CA cannot issue client certificates" }}
{{- end }}
{{- if and $tls.client.extraNames $tls.client.secretName }}
{{- fail "tls.client.extraNames has no effect with tls.client.secretName: add the names to your certificate" }}
{{- end }}

{{- $managed := "(name|data-dir|wal-dir|initial-cluster(-state)?|initial-advertise-peer-urls|force-new-cluster)" }}
{{- range .Values.extraArgs }}
{{- if regexMatch (printf "^--%s(=|$)" $managed) . }}
{{- fail (printf "extraArgs cannot contain %s: the chart manages each member's identity and storage" .) }}
{{- end }}
{{- end }}
{{- range .Values.extraEnv }}
{{- if toString .name | regexMatch (printf "^(POD|(KVSTORE|ETCD)_%s)$" (upper $managed | replace "-" "_")) }}
{{- fail (printf "extraEnv cannot contain %s: the chart manages each member's identity and storage" .name) }}
{{- end }}
{{- $variable := toString .name }}
{{- range include "kvstore.memberFlags" $ | fromYamlArray }}
{{- $flag := splitList "=" . | first }}
{{- if regexMatch (printf "^(KVSTORE|ETCD)_%s$" (trimPrefix "--" $flag | upper | replace "-" "_")) $variable }}
{{- fail (printf "%s in extraEnv has no effect, because the chart passes %s: set the chart's value for it, or put %s into extraArgs" $variable . $flag) }}
{{- end }}
{{- end }}
{{- end }}

{{- if and (include "kvstore.compactionPercent" . | int) (include "kvstore.extraSetting" (list . "quota-backend-bytes") | hasPrefix "-") }}
{{- fail "compactionQuotaPercent has no effect without a quota: remove it, or remove the negative --quota-backend-bytes" }}
{{- end }}

{{- $auth := .Values.auth }}
{{- range $flag := list "root-password" "root-password-file" }}
{{- if and $auth.enabled (include "kvstore.extraSetting" (list $ $flag)) }}
{{- fail "extraArgs and extraEnv cannot set root's password: set auth.enabled=true and auth.rootPasswordSecret" }}
{{- end }}
{{- end }}
{{- $allowsOpenPeers := or (has "--peer-allow-unauthenticated" .Values.extraArgs) (include "kvstore.extraSetting" (list . "peer-allow-unauthenticated") | eq "true") }}
{{- range .Values.extraArgs }}
{{- if and $auth.enabled (not $allowsOpenPeers) (regexMatch "^--(listen-peer-urls=.*http://|peer-client-cert-auth=(?i:f|0)|peer-trusted-ca-file=$)" .) }}
{{- fail (printf "%s in extraArgs would let anyone bypass authentication through the peer port: remove it, or set auth.enabled=false" .) }}
{{- end }}
{{- end }}
{{- if include "kvstore.requiresAuth" . }}
{{- if ne $tls.client.requireCertificates (not (empty $auth.certificateSecret)) }}
{{- fail "auth.certificateSecret and tls.client.requireCertificates need each other: set both or neither" }}
{{- end }}
{{- if and .Values.dns.enabled (not (include "kvstore.extraSetting" (list . "dns-user"))) }}
{{- fail "with authentication, DNS serves only the services that one user can read: put --dns-user=NAME into extraArgs, or --dns-user=root to publish all services" }}
{{- end }}
{{- else if or $auth.rootPasswordSecret $auth.certificateSecret }}
{{- fail "auth.rootPasswordSecret and auth.certificateSecret have no effect: set auth.enabled=true" }}
{{- end }}

{{- $services := dict "service" .Values.service }}
{{- range $api, $_ := include "kvstore.apis" . | fromYaml }}
{{- $settings := get $.Values $api }}
{{- $_ := set $services (print $api ".service") $settings.service }}
{{- if and $tls.client.requireCertificates (not $settings.tls) (not (include "kvstore.requiresAuth" $)) }}
{{- $alternative := eq $api "dns" | ternary "" (printf " or %s.tls" $api) }}
{{- fail (printf "%s.enabled would give full access to clients without a certificate: set auth.enabled=true%s" $api $alternative) }}
{{- end }}
{{- range $.Values.extraArgs }}
{{- if regexMatch (printf "^--listen-%s(=|$)" $api) . }}
{{- fail (printf "extraArgs cannot contain %s: %s.enabled sets that flag" . $api) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $path, $service := $services }}
{{- if and (or $service.nodePort $service.externalTrafficPolicy) (eq $service.type "ClusterIP") }}
{{- fail (printf "nodePort and externalTrafficPolicy have no effect: set %s.type to NodePort or LoadBalancer" $path) }}
{{- end }}
{{- if and (or $service.loadBalancerClass $service.loadBalancerSourceRanges) (ne $service.type "LoadBalancer") }}
{{- fail (printf "loadBalancerClass and loadBalancerSourceRanges have no effect: set %s.type to LoadBalancer" $path) }}
{{- end }}
{{- end }}

{{- $source := .Values.restore.source }}
{{- range $path, $place := dict "backup" $backup "restore.source" $source }}
{{- if and $place.destination $place.existingClaim }}
{{- fail (printf "%s.destination and %s.existingClaim are both set: choose one" $path $path) }}
{{- end }}
{{- if and (or $place.s3.endpoint $place.s3.credentialsSecret) (not $place.destination) }}
{{- fail (printf "%s.s3 has no effect without %s.destination: set it to s3://bucket/prefix" $path $path) }}
{{- end }}
{{- end }}
{{- if and (or $backup.interval (toString $backup.retainCount) $backup.retainAge $backup.encryptionSecret) (not (include "kvstore.location" $backup)) }}
{{- fail "backup settings need a destination: set backup.destination or backup.existingClaim" }}
{{- end }}
{{- if and (not (include "kvstore.location" $source)) (or $source.encryptionSecret (and .Values.restore.from (not (include "kvstore.location" $backup)))) }}
{{- fail "restore settings need a destination: set restore.source.destination or restore.source.existingClaim" }}
{{- end }}
{{- if and .Values.restore.continueHistory .Values.restore.bumpRevision }}
{{- fail "restore.continueHistory keeps the backup's revision: remove it, or set restore.bumpRevision to 0" }}
{{- end }}

{{- if $agent.enabled }}
{{- if not (or $agent.register $agent.publish) }}
{{- fail "the agent has nothing to synchronize: set agent.register or agent.publish" }}
{{- end }}
{{- if and $agent.onlyLabeled (not $agent.register) }}
{{- fail "agent.onlyLabeled has no effect without agent.register" }}
{{- end }}
{{- if and $tls.client.requireCertificates (not $agent.certificateSecret) }}
{{- fail "tls.client.requireCertificates would reject the agent: set agent.certificateSecret" }}
{{- end }}
{{- else if or $agent.register $agent.publish }}
{{- fail "agent.register and agent.publish have no effect: set agent.enabled=true" }}
{{- end }}

{{- /*
A member that the others do not trust never becomes ready, which would stop the rolling update but keep the quorum.
The other checks of upgrades are in files/prepare.py, which may not read the user's Secrets.
*/}}
{{- $members := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := dig "spec" "replicas" 0 $members | int }}
{{- $wanted := include "kvstore.tlsSecret" (list . "peer") | trimAll "\"" }}
{{- range dig "spec" "template" "spec" "volumes" list $members }}
{{- if and (gt $running 1) (eq .name "peer-tls") (ne .secret.secretName $wanted) }}
{{- $trusted := include "kvstore.authorities" (list $ .secret.secretName) }}
{{- if and $trusted (ne $trusted (include "kvstore.authorities" (list $ $wanted))) }}
{{- fail (printf "cannot switch the peer Secret from %s to %s while members run: both must exist and have the same CAs in ca.crt. Add each CA to the other Secret, or uninstall the release and install it again" .secret.secretName $wanted) }}
{{- end }}
{{- end }}
{{- end }}
