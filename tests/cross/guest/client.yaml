# Requests the Service of examples/web.yaml by name until three different pods have responded.
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  securityContext: {seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: c
      image: test.local/busybox:1
      command:
        - sh
        - -c
        - |
          uname -m
          grep Seccomp: /proc/self/status
          seen= count=0
          while [ $count != 3 ]; do
            page=$(wget -qO- http://web/) && case $seen in
              *"$page"*) ;;
              *) echo "$page"; seen="$seen $page" count=$((count + 1)) ;;
            esac
            sleep 1
          done
          echo FINISHED
          sleep 9999
