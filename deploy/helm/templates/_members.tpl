{{/* The values for each kind of member, with complete settings and resources. _pod.tpl makes a pod from them. */}}

{{- define "ultrakv.fullMember" -}}
{{- $member := deepCopy .Values }}
{{- $_ := set $member "settings" ($member.settings | default dict) }}
{{- if .Values.gpu.shared }}
{{- $member = include "ultrakv.voter" $member | fromYaml }}
{{- end }}
{{- if not (dig "limits" "drain_timeout" "" $member.settings) }}
{{- /* 50 s more than a node's default, to copy the entries when `replicas` is lowered. */}}
{{- $_ = mergeOverwrite $member.settings (dict "limits" (dict "drain_timeout" "60s")) }}
{{- $_ = set $member "terminationGracePeriodSeconds" (add $member.terminationGracePeriodSeconds 50) }}
{{- end }}
{{- if not (dig "persistence" "enabled" true $member.settings) }}
{{- /* The chart's default would cause a warning. */}}
{{- $_ = unset $member.settings.persistence "drain" }}
{{- end }}
{{- $_ = set $member "component" "full" }}
{{- include "ultrakv.completed" (merge (dict "Member" $member) .) }}
{{- end }}

{{/* A full member beside block members has none of what is meant for the GPU machines. */}}
{{- define "ultrakv.voter" -}}
{{- $voter := omit . "nodeSelector" "affinity" "rdma" "hostNetwork" }}
{{- $_ := set $voter "gpu" dict }}
{{- $_ = set $voter "resources" (include "ultrakv.voterResources" . | fromYaml) }}
{{- $settings := .settings }}
{{- $_ = set $settings "cache" (omit ($settings.cache | default dict) "bytes_max" "gpu_bytes_max" "device" "use_cuda" "memory_path") }}
{{- $_ = set $settings "cluster" (omit ($settings.cluster | default dict) "rdma" "rdma_devices" "rdma_gid_index" "rdma_traffic_class" "rdma_bytes_per_second") }}
{{- if (.blocks | default dict).disks }}
{{- $_ = unset ($settings.persistence | default dict) "bytes_max" }}
{{- end }}
{{- $voter = mergeOverwrite $voter (.voters | default dict) }}
{{- $_ = set $voter "settings" (mergeOverwrite (include "ultrakv.voterBudgets" $voter | fromYaml) $voter.settings) }}
{{- toYaml $voter }}
{{- end }}

{{/* Larger block members need a larger directory, which every voter holds whole. The leader sends it to all members. */}}
{{- define "ultrakv.voterResources" -}}
{{- $entries := include "ultrakv.bytes" (dig "cache" "entry_bytes_max" 0 .settings) }}
{{- $bytes := max 2147483648 (mul 4 $entries) }}
{{- with dig "limits" "memory" "" (.resources | default dict) }}
{{- $limit := include "ultrakv.bytes" . }}
{{- $bytes = max $bytes (div $limit 256) | min $limit }}
{{- end }}
{{- $cpu := dig "requests" "cpu" "1" (.resources | default dict) | toString -}}
requests: {cpu: {{ regexMatch "^([0-9]{1,3}m|0(\\..*)?)$" $cpu | ternary $cpu "2" | quote }}}
limits: {memory: {{ div $bytes 1048576 }}Mi}
{{- end }}

{{/* A voter has a quarter of its memory each for entries, blocks, the directory and buffers. */}}
{{- define "ultrakv.voterBudgets" -}}
{{- $limit := include "ultrakv.bytes" .resources.limits.memory }}
{{- $entries := include "ultrakv.bytes" (dig "cache" "entry_bytes_max" 0 .settings) }}
{{- $budget := include "ultrakv.bytes" (dig "cache" "bytes_max" (div $limit 2 | max $entries) .settings) -}}
cache: {bytes_max: {{ quote $budget }}, entry_bytes_max: {{ div $budget 2 | quote }}}
cluster: {directory_bytes_max: {{ div $limit 4 | quote }}}
{{- if dig "persistence" "enabled" false .settings }}
# The default would follow the small budget, and drop the blocks of a member that was large before an upgrade.
persistence: {bytes_max: {{ div (mul 4 (include "ultrakv.bytes" .storage.size)) 5 | quote }}}
{{- end }}
{{- end }}

{{- define "ultrakv.blockMember" -}}
{{- $member := deepCopy .Values }}
{{- $defaults := dict "dataFolder" "/var/lib/ultrakv" "keepMemory" true "maxUnavailable" 1 "hostNamespaces" true "createPriorityClass" true }}
{{- $_ := set $member "blocks" (mergeOverwrite $defaults ($member.blocks | default dict)) }}
{{- $_ = mergeOverwrite $member.blocks (include "ultrakv.memoryFolders" $member.blocks | fromYaml) }}
{{- $class := ternary (include "ultrakv.priorityClass" .) "" $member.blocks.createPriorityClass }}
{{- $_ = set $member "priorityClassName" ($member.priorityClassName | default $class) }}
{{- $settings := mergeOverwrite ($member.settings | default dict) (dict "cluster" (dict "blocks_only" true)) }}
{{- $paths := list }}
{{- range $index, $_ := $member.blocks.disks }}
{{- $paths = append $paths (printf "/mnt/ultrakv/disk-%d/%s" $index (include "ultrakv.hostName" $)) }}
{{- end }}
{{- if $paths }}
{{- $settings = mergeOverwrite $settings (dict "persistence" (dict "enabled" true "block_paths" $paths)) }}
{{- else }}
{{- /* A disk tier would fill the machine's system disk. */}}
{{- $_ = set $settings "persistence" (dict "enabled" false) }}
{{- end }}
{{- $_ = set $member "settings" (omit $settings "service_doors") }}
{{- $_ = set $member "component" "blocks" }}
{{- include "ultrakv.completed" (merge (dict "Member" $member) .) }}
{{- end }}

{{/* Every pod with hostIPC can read the machine's /dev/shm. So a folder there is emptied, and not used. */}}
{{- define "ultrakv.memoryFolders" -}}
{{- $own := "/run/ultrakv-memory" }}
{{- $private := list }}
{{- $shared := list "/dev/shm/ultrakv" }}
{{- range .memoryFolders }}
{{- if hasPrefix "/dev/shm/" (print (clean .) "/") }}
{{- $shared = append $shared . }}
{{- else if ne . $own }}
{{- $private = append $private . }}
{{- end }}
{{- end -}}
memoryFolders: {{ $private | default (list $own) | toJson }}
sharedFolders: {{ uniq $shared | toJson }}
mountsMemory: {{ and .keepMemory (empty $private) }}
{{- end }}

{{/* Adds the settings and resources that follow from the other values. */}}
{{- define "ultrakv.completed" -}}
{{- $member := .Member }}
{{- $resources := $member.resources | default dict }}
{{- $servesGpus := and (eq ($member.component | default "") "blocks") (not (dig "limits" "cpu" "" $resources)) }}
{{- $resources = mergeOverwrite (dict "requests" (dict "cpu" (ternary "5" "1" $servesGpus))) $resources }}
{{- /* A pod cannot tell a restart from a lower `replicas`. */}}
{{- $settings := dict "cluster" (dict "shrink_on_stop" true "forget_after" "1h") }}
{{- with dig "limits" "memory" "" $resources }}
{{- include "ultrakv.checkBudget" (list $member.settings .) }}
{{- $_ := set $settings "node" (dict "dedicated" true) }}
{{- end }}
{{- $files := dict "tls_cert" "/run/ultrakv/node/certs/node.pem" "tls_key" "/run/ultrakv/node/certs/node.key" }}
{{- if $member.secrets.tls }}
{{- $files = dict "tls_cert" "/etc/ultrakv/tls/tls.crt" "tls_key" "/etc/ultrakv/tls/tls.key" }}
{{- end }}
{{- range list "http" "admin" }}
{{- $_ := set $settings . (deepCopy $files) }}
{{- end }}
{{- if eq (include "ultrakv.allowsPlain" .) "true" }}
{{- $_ := set $settings "auth" (dict "allow_plain" true) }}
{{- end }}
{{- if $member.gpu.count }}
{{- $resources = merge $resources (dict "limits" (dict "nvidia.com/gpu" $member.gpu.count)) }}
{{- $_ := set $settings "cache" (dict "use_cuda" true) }}
{{- end }}
{{- with ($member.rdma | default dict).resources }}
{{- $resources = merge $resources (dict "limits" .) }}
{{- $_ := set $settings.cluster "rdma" true }}
{{- end }}
{{- $_ := set $member "resources" $resources }}
{{- $_ = set $member "settings" (mergeOverwrite $settings $member.settings) }}
{{- toYaml $member }}
{{- end }}

{{/* The rule of `budget_bytes_max` in config/src/memory.rs. */}}
{{- define "ultrakv.checkBudget" -}}
{{- $limit := include "ultrakv.bytes" (last .) | int64 }}
{{- $fits := sub $limit (min (div $limit 2) (add 268435456 (div $limit 64))) }}
{{- range $key := list "bytes_max" "entry_bytes_max" }}
{{- $budget := dig "cache" $key 0 (first $) | default 0 }}
{{- if gt (include "ultrakv.bytes" $budget | int64) $fits }}
{{- $problem := printf "settings.cache.%s of %v does not fit a memory limit of %v, which allows %dMiB" $key $budget (last $) (div $fits 1048576) }}
{{- fail (printf "%s; remove the setting, or raise the limit in resources or voters.resources" $problem) }}
{{- end }}
{{- end }}
{{- end }}
